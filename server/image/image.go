package image

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const imageFile = "head.img"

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
	index  *index
	sums   *sums
	baseOf atomic.Pointer[history] // the chain that the image is the base of, or nil
	layout layoutState
	pieces pieces

	// gate is held shared by every operation, and exclusively by close, so that
	// no descriptor is closed, and its number reused, under a running operation.
	gate   sync.RWMutex
	closed bool

	idle     atomic.Bool // not looked up since the last IdleImages
	borrowed atomic.Bool // a snapshot has used it since then

	mode turn // held to turn checksums on or off, and while a snapshot vouches for blocks

	noTry atomic.Bool // head.img cannot be written without blocking
	syncs rounds
	edges [64]sync.Mutex // direct I/O: block locks (modulo 64) for read-modify-write
	steps turn           // held for one step of a trim or a zeroing
	batch turn           // held for batchSteps steps of a long one; taken before steps

	saves   saveQueue
	preload preload
	written *atomic.Int64 // its holder's
	backlog *backlog      // its holder's

	preallocated atomic.Bool // the policy in its description

	clonesMu sync.Mutex // taken after index.turn, and before index.mu
	clones   []*clone   // clones with a directory, and the last completed one; guarded by clonesMu

	fileSize int64 // lower bound on head.img's durable length; only the index's hooks use it
	// A failed or interrupted allocation may have punched holes that are not synced yet.
	punched atomic.Bool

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
	return i.index.withdrawSpare()
}

func (i *Image) closeFiles() {
	if i.index != nil {
		i.sums.close()
		closeAll(i.img)
		i.index.Close()
	}
}

// ID is the volume.
func (i *Image) ID() block.VolumeID { return i.id }

// Size is the volume's size as durably known here, in bytes.
func (i *Image) Size() int64 { return i.index.Size() }

// Generation is the highest generation durably sealed here.
func (i *Image) Generation() block.Generation { return i.index.Generation() }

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
	d.Size = i.Size()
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
func (i *Image) Content() block.Generation { return i.index.Header().content }

// Sealed reports whether the image was ever sealed. If not, it is empty or an unmodified clone.
func (i *Image) Sealed() bool { return i.index.Sealed() }

// Seal durably raises the generation. An equal generation is a no-op and a lower one is ErrStale.
// The caller must have drained writes of older generations. admitted is the generation in which
// this replica was last marked in; older content means that the disk was rolled back, and Content
// then stays unchanged until Restore. Any seal that is not stale aborts a clone in progress.
func (i *Image) Seal(g, admitted block.Generation) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	abort := func() { i.endClones(fmt.Errorf("%w: the volume was sealed again", block.ErrStale)) }
	if err := i.index.seal(g, admitted, abort); err != nil {
		return err
	}
	return i.joinDurably(false)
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

// extend durably extends head.img to size bytes, or to at least need bytes if size exceeds the file
// system's limit.
func (i *Image) extend(size, need int64, beforeGrowth func() error) error {
	if size <= i.fileSize {
		return nil
	}
	if err := beforeGrowth(); err != nil {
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
func (i *Image) Lost(runs []block.RunIndex) []block.ExtentIndex { return i.index.Lost(runs) }

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (i *Image) Unflushed(runs []block.RunIndex) bool { return i.index.Unflushed(runs) }

// Behind lists, in order, the present extents with regions that may differ from other replicas.
// Concurrent writes may mark more.
func (i *Image) Behind() []block.ExtentMarks { return i.index.Behind() }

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
	idx, err := i.index.Allocated()
	if err != nil {
		return 0, fmt.Errorf("volume %s: %w", i.name, err)
	}
	sums, err := i.sums.allocated()
	if err != nil {
		return 0, fmt.Errorf("volume %s: %w", i.name, err)
	}
	return data + idx + sums, nil
}

func (i *Image) dataAllocated() (int64, error) {
	if i.logged != nil {
		return i.logged.layer.Allocated()
	}
	info, err := i.img.Stat()
	return info.Allocated, err
}

// Marks selects kinds of dirty bits.
type Marks uint8

const (
	Behind    Marks = 1 << iota // written since all replicas of the extent group were equal
	Unflushed                   // written since the last recorded flush
)

// ExpireMarks is ClearMarks for a volume that is being written, and whose replicas have all synced
// the writes up to a sequence number. Behind no longer reports their regions. It does no I/O, so a
// crash brings the bits back until a checkpoint has withdrawn them.
func (i *Image) ExpireMarks(upto block.Sequence) { i.index.expire(upto) }

// ClearMarks durably clears the given kinds of dirty bits in extents whose newest write is covered
// by a completed Sync and has a sequence ≤ upto. Sequences refer to the sealed generation; those of
// older generations count as lower. Other extents stay dirty.
func (i *Image) ClearMarks(upto block.Sequence, kinds Marks) error {
	return i.operation("clear dirty bits of volume "+i.name, func() error {
		if err := i.clearIdleStaleBits(); err != nil {
			return err
		}
		return i.index.clear(upto, kinds&Behind != 0, kinds&Unflushed != 0)
	})
}

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (i *Image) Suspect() bool { return i.index.Suspect() }

// Stale lists, in order, the regions whose checksums a crash would make uncertain now.
func (i *Image) Stale() (list []block.ExtentMarks) { return i.index.Stale() }

// RecentlyStale is Stale without the regions that only the recovery budget keeps marked, which can be
// the whole volume.
func (i *Image) RecentlyStale() []block.ExtentMarks { return i.index.RecentlyStale() }

// grow is Grow without the description.
func (i *Image) grow(size int64) error {
	before := i.Size()
	err := i.index.grow(size)
	if err == nil && size > before {
		i.backlog.examineAll()
	}
	return err
}
