package image

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	imageFile = "head.img"
	indexFile = "head.idx"
)

// Image is a volume's replica on one disk. It is safe for concurrent use, but the caller must order
// operations on the same 4 KiB block: no Write or Birth may overlap another operation on a block of
// its range.
//
// ErrIO from a mutating operation or Sync means that the disk instance has failed. After
// Quarantine, CloseIfIdle or Disk.Close, all operations return ErrShutdown.
type Image struct {
	disk   *Disk
	id     block.VolumeID
	name   string   // of its directory: the volume's id as text, unless it is a retired base
	img    vfs.File // nil in a logged snapshot
	logged *logged  // nil in a plain image
	index  index
	sums   sums
	layout layoutState
	pieces pieces

	// gate is held shared by every operation, and exclusively by close, so that
	// no descriptor is closed, and its number reused, under a running operation.
	gate   sync.RWMutex
	closed bool

	idle     atomic.Bool // not looked up since the last IdleImages
	borrowed atomic.Bool // a snapshot has used it since then

	mode turn // held to turn checksums on or off, and while a snapshot vouches for blocks

	size       atomic.Int64 // mirrors index.header
	generation atomic.Uint64
	noTry      atomic.Bool // head.img cannot be written without blocking
	syncs      rounds
	edges      [64]sync.Mutex // direct I/O: block locks (modulo 64) for read-modify-write
	// moves serializes checkpoints, removing extents and making them present again. It is taken
	// before index.turn, which other goroutines can acquire between the steps.
	moves turn
	steps turn // held for one step of a trim or a zeroing
	batch turn // held for batchSteps steps of a long one; taken before steps

	saves   saveQueue
	preload preload
	written *atomic.Int64 // its holder's
	backlog *backlog      // its holder's

	preallocated atomic.Bool // the policy in its description

	clones []*clone // clones with a directory, and the last completed one; guarded by index.mu

	fileSize int64 // lower bound on head.img's durable length; guarded by index.turn
	// A failed or interrupted allocation may have punched holes that are not synced yet. Guarded by
	// index.turn.
	punched bool

	desc struct { // volume.json
		mu    sync.Mutex
		value Description
		valid bool
	}
}

// enter begins an operation and leave ends it. enter never waits for a close: a close waits for
// asynchronous operations, which the calling goroutine may have to complete.
func (i *Image) enter() error {
	if i.gate.TryRLock() { // only close locks it
		if !i.closed && i.disk.Err() == nil {
			return nil
		}
		i.gate.RUnlock()
	}
	if err := i.disk.Err(); err != nil {
		return err
	}
	return fmt.Errorf("volume %s: image closed: %w", i.name, block.ErrShutdown)
}

func (i *Image) leave() { i.gate.RUnlock() }

// operation runs do between enter and leave, and prefixes its error with what.
func (i *Image) operation(what string, do func() error) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := do(); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// close waits for running operations and closes the files. It syncs first if sync is set.
func (i *Image) close(sync bool) (err error) {
	closed := fmt.Errorf("%w: the image is closed", block.ErrShutdown)
	i.endClones(closed) // a running FinishCut would delay the close
	if sync {
		if err = i.syncForClose(); errors.Is(err, block.ErrIO) {
			err = nil // the instance has failed, which was already reported
		}
	}
	i.gate.Lock()
	defer i.gate.Unlock()
	i.closed = true
	i.endClones(closed)
	i.removeClones()
	if h := i.history(); h != nil {
		h.attach(nil)
		if i.disk.Err() == nil {
			_ = h.chain.Rest(i.asBase()) // after a failure, the journal stays valid
		}
		if i.disk.Err() == nil {
			_, _ = i.storePairing(0) // an older one is valid too
		}
	}
	i.closeFiles()
	return err
}

// syncForClose makes the data and the checksums durable, so that the next open trusts them all. It
// withdraws the spare bits, which the next open could not tell from the others.
func (i *Image) syncForClose() error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := i.sync(); err != nil {
		return err
	}
	if err := i.clearIdleStaleBits(); err != nil {
		return err
	}
	return i.index.unmark(func(r *record) bool { return r.withdraw(everywhere) })
}

func (i *Image) closeFiles() {
	i.sums.close()
	closeAll(i.img, i.index.file)
}

// ID is the volume.
func (i *Image) ID() block.VolumeID { return i.id }

// Size is the volume's size as durably known here, in bytes.
func (i *Image) Size() int64 { return i.size.Load() }

// Generation is the highest generation durably sealed here.
func (i *Image) Generation() block.Generation { return block.Generation(i.generation.Load()) }

// Description is volume.json as last read or written; ok is false if the file
// is missing or damaged (SetDescription restores it).
func (i *Image) Description() (d Description, ok bool) {
	i.desc.mu.Lock()
	defer i.desc.mu.Unlock()
	return i.desc.value, i.desc.valid
}

// SetDescription replaces volume.json atomically and durably, using the image's own size.
func (i *Image) SetDescription(d Description) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	return i.describe(d)
}

func (i *Image) describe(d Description) error {
	if d.ID != i.id {
		return fmt.Errorf("describe volume %s: %w: the description belongs to volume %s", i.name, block.ErrInvalid, d.ID)
	}
	i.desc.mu.Lock()
	defer i.desc.mu.Unlock()
	d.Whole = i.desc.valid && i.desc.value.Whole
	i.adoptPolicy(d) // even if the disk is too full for the file
	return i.writeDescription(d)
}

// writeDescription replaces volume.json. Called with desc.mu held.
func (i *Image) writeDescription(d Description) error {
	d.Size = i.size.Load()
	p, err := d.encode()
	if err != nil {
		return err
	}
	dir, err := i.disk.volumes.OpenDir(i.name)
	if err != nil {
		return fmt.Errorf("describe volume %s: %w", i.name, err)
	}
	defer dir.Close()
	if err := vfs.Replace(dir, volumeFile, p); err != nil {
		err = i.disk.failOnIOError(err)
		return fmt.Errorf("describe volume %s: %w", i.name, err)
	}
	i.desc.value, i.desc.valid = d, true
	return nil
}

// Content returns the generation of the data and dirty bits. It is the sealed generation, or an
// older one if the disk was rolled back and Restore has not run since.
func (i *Image) Content() block.Generation {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.header.content
}

// Sealed reports whether the image was ever sealed. If not, it is empty or an unmodified clone.
func (i *Image) Sealed() bool {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.header.counter > newCounter
}

// Seal durably raises the generation. An equal generation is a no-op and a lower one is ErrStale.
// The caller must have drained writes of older generations. admitted is the generation in which
// this replica was last marked in; older content means that the disk was rolled back, and Content
// then stays unchanged until Restore. Any seal that is not stale aborts a clone in progress.
func (i *Image) Seal(g, admitted block.Generation) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := i.seal(g, admitted); err != nil {
		return err
	}
	return i.joinDurably(false)
}

func (i *Image) seal(g, admitted block.Generation) error {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	h := x.header
	if g < h.generation {
		return fmt.Errorf("seal volume %s at generation %d: %w: disk %s has seen %d", i.name, g, block.ErrStale, i.disk.name, h.generation)
	}
	i.endClones(fmt.Errorf("%w: the volume was sealed again", block.ErrStale))
	if g == h.generation {
		return nil
	}
	if h.generation = g; h.content >= admitted {
		h.content = g
	}
	if err := x.writeHeader(h); err != nil {
		return fmt.Errorf("seal volume %s: %w", i.name, err)
	}
	x.sealed()
	i.generation.Store(uint64(g))
	return nil
}

// Grow durably increases the size; the new range reads as zeros. An equal size is a no-op and a
// smaller one is ErrInvalid.
func (i *Image) Grow(size int64) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := block.ValidateSize(size); err != nil {
		return fmt.Errorf("grow volume %s: %w", i.name, err)
	}
	if err := i.grow(size); err != nil {
		return fmt.Errorf("grow volume %s: %w", i.name, err)
	}
	if d, ok := i.Description(); ok && d.Size != size {
		return i.describe(d)
	}
	return nil
}

func (i *Image) grow(size int64) error {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	switch now := i.size.Load(); {
	case size < now:
		return fmt.Errorf("%w: from %d to %d bytes; a volume cannot shrink", block.ErrInvalid, now, size)
	case size == now:
		return nil
	}
	if err := i.extend(size, i.lastPresent(size)); err != nil {
		return err
	}
	h := x.header
	h.size = size
	if err := x.writeHeader(h); err != nil {
		return err
	}
	x.mu.Lock()
	x.resize(size)
	x.mu.Unlock()
	i.size.Store(size)
	i.backlog.examineAll()
	return nil
}

// lastPresent is the end of the last extent that is present or kept, at most size.
func (i *Image) lastPresent(size int64) int64 {
	x := &i.index
	for e := int64(x.nodesFor(i.size.Load()))*groupsPerNode*slotsPerPage - 1; e >= 0; e-- {
		if x.group(block.ExtentIndex(e)) == nil {
			e -= e % (groupsPerNode * slotsPerPage) // nothing in the whole node
			continue
		}
		if x.holds(block.ExtentIndex(e)) {
			return min(size, (e+1)*x.geometry.ExtentSize)
		}
	}
	return 0
}

// extend durably extends head.img to size bytes, or to at least need bytes if size exceeds the file
// system's limit. Called with index.turn held.
func (i *Image) extend(size, need int64) error {
	if size <= i.fileSize || i.logged != nil {
		return nil
	}
	if err := i.index.giveUpTruncated(); err != nil {
		return err
	}
	err := i.img.Truncate(size)
	if errors.Is(err, block.ErrTooLarge) {
		if size = need; size <= i.fileSize {
			return nil
		}
		if err = i.img.Truncate(size); errors.Is(err, block.ErrTooLarge) {
			return fmt.Errorf("%w; the file system of disk %s limits the file size: use XFS", err, i.disk.name)
		}
	}
	if err != nil {
		return i.disk.failUnlessFull(err)
	}
	if err := i.syncAll(); err != nil {
		return err
	}
	i.fileSize = size
	return nil
}

// syncAll fsyncs head.img, for changes that fdatasync does not cover. It excludes other syncs of
// the file: the kernel reports a write-back error to only one of them, and the instance must end
// before another sync succeeds.
func (i *Image) syncAll() error {
	return i.syncs.between(func() error {
		i.disk.syncs.Add(1)
		if err := i.disk.queue.runData(i.img.Sync); err != nil {
			return i.disk.failUnlessFull(fmt.Errorf("%w: %w", errSync, err))
		}
		return i.disk.Err()
	})
}

// Lost lists the groups' extents, below Size, that have no valid record or lie beyond the end of
// head.img. If the groups were committed on this disk, it has lost these extents.
func (i *Image) Lost(runs []block.RunIndex) []block.ExtentIndex {
	var lost []block.ExtentIndex
	extents := i.disk.geometry.Extents(i.Size())
	for _, r := range runs {
		for e := r.First(); e < r.First()+block.ExtentsPerRun && int64(e) < extents; e++ {
			if !i.index.present(e) {
				lost = append(lost, e)
			}
		}
	}
	return lost
}

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (i *Image) Unflushed(runs []block.RunIndex) bool {
	set := setOf(runs)
	return i.index.some(func(r *record) bool { return r.unflushed != 0 && set[r.extent.RunOf()] })
}

// runSet is a set of extent groups.
type runSet map[block.RunIndex]bool

func setOf(runs []block.RunIndex) runSet {
	s := make(runSet, len(runs))
	for _, r := range runs {
		s[r] = true
	}
	return s
}

// Behind lists, in order, the present extents with regions that may differ from other replicas.
// Concurrent writes may mark more.
func (i *Image) Behind() []block.ExtentMarks { return i.index.marks((*record).differing) }

// Allocated is the space the image takes on the disk, in bytes.
func (i *Image) Allocated() (int64, error) {
	if err := i.enter(); err != nil {
		return 0, err
	}
	defer i.leave()
	data, err := i.dataAllocated()
	if err != nil {
		return 0, fmt.Errorf("volume %s: %w", i.name, err)
	}
	idx, err := i.index.file.Stat()
	if err != nil {
		return 0, fmt.Errorf("volume %s: %w", i.name, err)
	}
	sums, err := i.sums.allocated()
	if err != nil {
		return 0, fmt.Errorf("volume %s: %w", i.name, err)
	}
	return data + idx.Allocated + sums, nil
}

func (i *Image) dataAllocated() (int64, error) {
	if i.logged != nil {
		return i.logged.layer.Allocated()
	}
	info, err := i.img.Stat()
	return info.Allocated, err
}
