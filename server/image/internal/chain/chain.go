// Package chain stores the snapshots of a volume on one disk as logs of the blocks that have changed
// since. DESIGN.md has the terms and the format.
package chain

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Config says where a chain is stored.
type Config struct {
	// OpenDir opens the chain's directory. For a new chain, the first call creates it durably.
	OpenDir    func() (vfs.Dir, error)
	LogFlags   vfs.Flag // Direct or ReadOnly. A read-only chain supports only Recover and reads.
	ExtentSize int64
	Device     Device
	Cache      *Cache
	Log        *slog.Logger
	// LargeBlocks means that the file system cannot free a single block of a log.
	LargeBlocks bool
	// Damaged, if set, hears of the bad blocks that a snapshot may read. It must not call the chain.
	Damaged func(snapshot block.VolumeID, d Damage)
}

// Device is the disk's policy for errors, syncs and space.
type Device interface {
	// Sync runs a sync. A failure takes the disk out of service, and fails all later calls.
	Sync(sync func() error) error
	// WriteFailed returns the error to report. Only a lack of resources leaves the disk in service.
	WriteFailed(err error) error
	// ReadFailed returns nil if the rest of the device is readable.
	ReadFailed(err error) error
	// Room returns ErrNoSpace unless some bytes fit without the disk's reserve.
	Room(bytes int64) error
	// Available returns the free bytes without the reserve, or 0 if they are unknown. Unlike Room, it
	// takes no credit that a writer could miss.
	Available() int64
	// Free returns the bytes that the file system can allocate now, including those of the reserve.
	Free() int64
	// Advanced reports that an operation has completed another of many steps.
	Advanced(began time.Time)
}

// Base is the volume's image. It may be written during any call, except where a snapshot needs it.
type Base interface {
	// Read fills the parts, and verifies them. Blocks that the image lacks are Unreadable.
	Read(parts []Blocks) error
	// Probe returns the kind and the end of the first part of a range, without reading data: Zeros,
	// Lost, or Inherited for data.
	Probe(r Range) (kind Kind, end int64, err error)
	// Trust describes blocks by their stored checksums. It returns false unless all are trusted.
	Trust(b Blocks) (bool, error)
	// Drain waits for the writes in the extent of a range. It returns false if no further block of
	// that extent may become needed.
	Drain(r Range) bool
	// Vouch stores the checksums of blocks that were found right, and returns false if it cannot.
	Vouch(verdicts []block.Verdict) (bool, error)
	// Sync makes the data and the checksums durable.
	Sync() error
	// Revise durably sets the image apart from its earlier copies, and returns its revision.
	Revise() (uint64, error)
}

// Chain is safe for concurrent use.
type Chain struct {
	dir    *directory
	access *semaphore.Weighted
	turn   chan struct{}

	usesBase atomic.Bool
	saves    atomic.Uint64 // batches so far
	changes  atomic.Uint64 // other changes so far, which need a checkpoint
	hasTorn  atomic.Bool

	baseEdits atomic.Uint64 // see Census

	steps        atomic.Uint64 // Progress, without saves
	baseRevision atomic.Uint64
	trusted      atomic.Uint32
	tornAtOpen   Ranges // the blocks that Recover decides about; fixed by Open

	// Guarded by turn.
	version   uint64
	committed uint64         // the value of changes that is durable
	buffered  int            // entries since the last checkpoint
	unfreed   int64          // bytes that merges have copied since then, or dropped on a full disk
	edited    map[int64]bool // extents with edits since then
	editedAll bool           // an edit was too long to list them
	syncBase  bool           // an edit since then relies on the base
	dropped   garbage        // what only the durable state still uses
	streams   streams

	mu      sync.Mutex // never held across I/O
	layers  layers
	bitmaps bitmaps
	queue   []*Change
	early   earlyReads // for the next batch
	garbage garbage    // what nothing uses
}

// New returns an empty chain. It touches no file before its first checkpoint.
func New(cfg Config) *Chain {
	return &Chain{
		dir: &directory{Config: cfg}, access: semaphore.NewWeighted(math.MaxInt64), turn: make(chan struct{}, 1),
		edited: map[int64]bool{}, bitmaps: bitmaps{},
	}
}

// Close closes the files without a checkpoint. No other call may be running.
func (c *Chain) Close() {
	for _, m := range c.current() {
		m.log.close()
	}
	c.dir.Cache.dropFiles(func(key fileKey) bool { return key.dir == c.dir })
}

// UsesBase reports whether a snapshot has ever depended on the base.
func (c *Chain) UsesBase() bool { return c.usesBase.Load() }

// Layers lists the layers that are not deleted, oldest first.
func (c *Chain) Layers() (list []*Layer) {
	for _, m := range c.current() {
		if !m.deleted {
			list = append(list, m.Layer)
		}
	}
	return list
}

// Append adds a snapshot with the base's present content, except in the absent ranges. It does no
// I/O. The caller must exclude writes to the base, and sync the base and Commit to make it durable.
func (c *Chain) Append(volume block.VolumeID, absent Ranges) *Layer {
	c.usesBase.Store(true)
	l := c.newLayer(c.dir.newNumber(), volume, absent)
	l.appended = true
	c.rearrange(func(list layers) layers { return append(list, member{Layer: l}) })
	return l
}

// Insert adds a snapshot of zeros after the newest of the older ones. Commit makes it durable.
func (c *Chain) Insert(volume block.VolumeID, older []block.VolumeID) *Layer {
	defer c.exclude()()
	defer c.takeTurn()()
	l := c.newLayer(c.dir.newNumber(), volume, Ranges{wholeVolume})
	c.rearrange(func(list layers) layers {
		at := len(list)
		for at > 0 && !slices.Contains(older, list[at-1].Volume) {
			at--
		}
		return slices.Insert(list, at, member{Layer: l})
	})
	return l
}

// rearrange replaces the list of layers by a changed copy.
func (c *Chain) rearrange(change func(layers) layers) {
	c.mu.Lock()
	defer c.mu.Unlock()
	target := c.layers.target()
	if c.layers = change(slices.Clone(c.layers)); c.layers.target() != target {
		c.bitmaps = bitmaps{}
	}
	c.changes.Add(1)
}

func (c *Chain) current() layers {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.layers
}

func (c *Chain) takeTurn() (release func()) {
	c.turn <- struct{}{}
	return func() { <-c.turn }
}

func (c *Chain) acquire(weight int64) (release func()) {
	_ = c.access.Acquire(context.Background(), weight) // fails only with its context
	return func() { c.access.Release(weight) }
}

// share keeps edits away.
func (c *Chain) share() (release func()) { return c.acquire(1) }

// exclude keeps reads and other edits away.
func (c *Chain) exclude() (release func()) { return c.acquire(math.MaxInt64) }
