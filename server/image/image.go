package image

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/copying"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Image is a volume's replica on one disk. It is safe for concurrent use, but the caller must order
// operations on the same 4 KiB block: no write or Allocate may overlap another operation on a block
// of its range.
//
// ErrIO from a mutating operation or Sync means that the disk instance has failed. After
// Quarantine, CloseIfIdle or Disk.Close, all operations return ErrShutdown.
type Image struct {
	disk    *Disk
	handle  *volume.Handle
	index   *index.Index // of handle
	content content
	copier  *copying.Copier

	idle    atomic.Bool // not looked up since the last IdleImages
	loading preload
}

// close waits for running operations and closes the files. It syncs first if sync is set.
func (i *Image) close(sync bool) (err error) {
	closed := fmt.Errorf("%w: the image is closed", block.ErrShutdown)
	i.copier.EndClones(closed) // a running Finish would delay the close
	if sync {
		if err = i.syncForClose(); errors.Is(err, block.ErrIO) {
			err = nil // the instance has failed, which was already reported
		}
	}
	i.handle.Shut(func() {
		i.copier.EndClones(closed)
		i.copier.RemoveClones()
		i.content.Close()
		i.storeChanges()
	})
	return err
}

// storeChanges keeps the change record for the next open.
func (i *Image) storeChanges() {
	d := i.disk.device
	if d.Err() != nil {
		return
	}
	if err := i.handle.Changes.Store(d, i.handle.Name, i.handle.Headers.Current().Owner()); err != nil {
		d.Log.Warn("cannot store which blocks have changed since the last backup", "disk_id", d.Name, "volume_id", i.handle.ID, "err", err)
	}
}

// syncForClose makes the data and the checksums durable, so that the next open trusts them all. It
// withdraws the spare bits, which the next open could not tell from the others.
func (i *Image) syncForClose() error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := errors.Join(i.rest(true), i.content.Sync()); err != nil {
		return err
	}
	if err := i.content.Checkpoint(index.IdleExtents); err != nil {
		return err
	}
	return i.handle.DirtyBits.WithdrawSpare()
}

// rest frees the zeros that were written ahead of the logs which have stopped, or of all logs.
func (i *Image) rest(all bool) error {
	return i.content.Maintain(func(p *plain.Image) error { return p.Rest(all) })
}

// ID is the volume.
func (i *Image) ID() block.VolumeID { return i.handle.ID }

// Size is the volume's size as durably known here, in bytes.
func (i *Image) Size() int64 { return i.handle.Headers.Size() }

// Generation is the highest generation durably sealed here.
func (i *Image) Generation() block.Generation { return i.handle.Headers.Generation() }

// Description is volume.json as last read or written; ok is false if the file
// is missing or damaged (SetDescription restores it).
func (i *Image) Description() (d Description, ok bool) { return i.handle.Description() }

// SetDescription replaces volume.json atomically and durably, using the image's own size.
func (i *Image) SetDescription(d Description) error {
	return i.handle.Do(func() error { return i.handle.Describe(d) })
}

// Content returns the generation of the data and dirty bits. It is the sealed generation, or an
// older one if the disk was rolled back and Restore has not run since.
func (i *Image) Content() block.Generation { return i.handle.Headers.Current().Content }

// Sealed reports whether the image was ever sealed. If not, it is empty or an unmodified clone.
func (i *Image) Sealed() bool { return i.handle.Headers.Sealed() }

// Seal durably raises the generation. An equal generation is a no-op and a lower one is ErrStale.
// The caller must have drained writes of older generations. admitted is the generation in which
// this replica was last marked in; older content means that the disk was rolled back, and Content
// then stays unchanged until Restore. Any seal that is not stale aborts a clone in progress.
func (i *Image) Seal(g, admitted block.Generation) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	abort := func() { i.copier.EndClones(fmt.Errorf("%w: the volume was sealed again", block.ErrStale)) }
	if err := i.index.Seal(g, admitted, abort); err != nil {
		return err
	}
	return i.content.JoinDurably(false)
}

// Grow durably increases the size; the new range reads as zeros. An equal size is a no-op and a
// smaller one is ErrInvalid.
func (i *Image) Grow(size int64) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := block.ValidateSize(size); err != nil {
		return fmt.Errorf("grow volume %s: %w", i.handle.Name, err)
	}
	if err := i.handle.Grow(size); err != nil {
		return fmt.Errorf("grow volume %s: %w", i.handle.Name, err)
	}
	if d, ok := i.Description(); ok && d.Size != size {
		return i.handle.Describe(d)
	}
	return nil
}

// Lost lists the groups' extents, below Size, that have no valid record or lie beyond the end of
// head.img. If the groups were committed on this disk, it has lost these extents.
func (i *Image) Lost(groups []block.GroupIndex) []block.ExtentIndex { return i.index.Lost(groups) }

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (i *Image) Unflushed(groups []block.GroupIndex) bool {
	return i.handle.DirtyBits.Unflushed(groups)
}

// Behind lists, in order, the present extents with regions that may differ from other replicas.
// Concurrent writes may mark more.
func (i *Image) Behind() []block.DirtyExtent { return i.handle.DirtyBits.Behind() }

// ExpireDirtyBits is ClearDirtyBits for a volume that is being written, and whose replicas have all synced
// the writes up to a sequence number. Behind no longer reports their regions. It does no I/O, so a
// crash brings the bits back until a checkpoint has withdrawn them.
func (i *Image) ExpireDirtyBits(upto block.Sequence) { i.handle.DirtyBits.Expire(upto) }

// ClearDirtyBits durably clears the unflushed bits in extents whose newest write is covered by a
// completed Sync and has a sequence ≤ upto, and their behind bits too if all replicas are equal.
// Sequences refer to the sealed generation; those of older generations count as lower. Other extents
// stay dirty.
func (i *Image) ClearDirtyBits(upto block.Sequence, equal bool) error {
	return i.handle.Operation("clear dirty bits of volume "+i.handle.Name, func() error {
		if err := i.content.Checkpoint(index.IdleExtents); err != nil {
			return err
		}
		return i.handle.DirtyBits.ClearDirtyBits(upto, equal)
	})
}

// content is how an image stores its blocks: in its own files, or as a layer of a chain. openImage
// chooses it, and no other code asks which it is. Ranges have been checked, except those of the
// requests.
type content interface {
	// The requests: the I/O of clients. Execute is a complete operation.
	Execute(t block.Transfer) (accepted bool, err error)
	Submit(wait bool)
	Sync() error

	// The questions about blocks.
	snapshot.Peer
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	IsHole(off, length int64) (bool, error)
	Digest(seed uint64, off, length int64, sums []uint64) error
	Diff(old snapshot.Peer, m *block.ChangeMap, r grid.Range) error
	Zeros(set grid.Ranges) (grid.Ranges, error)
	MarkOwn(m *block.ChangeMap, r grid.Range) error

	// The verification and repair of blocks.
	SetChecksums(on bool) error
	Checkpoint(which index.Selection) error
	Fetch(q block.Inspection, found []block.Inspected, data []byte) error
	Resolve(verdicts []block.Verdict) error
	HasLost(r grid.Range) (bool, error)
	CanReconcile(damage chain.Damage) bool
	Adopt(from snapshot.Peer, m *block.ChangeMap, seq block.Sequence) error

	// These keep an image's snapshots valid while it gains and loses extents.
	JoinDurably(create bool) error
	BaseChain() *snapshot.History
	Vacate(groups []block.GroupIndex, lost []block.ExtentIndex) error
	PreserveBlank(groups []block.GroupIndex) error
	ReclaimExtentGroups(groups []block.GroupIndex) error

	// Maintain runs an upkeep task on the image's own files, as far as it has any.
	Maintain(task func(*plain.Image) error) error
	// Preload makes the file system read the extent maps that requests need.
	Preload()
	// Close closes the files. No operation may be running.
	Close()
}

// StoreLayout durably replaces the layout record, and updates "whole" in volume.json. It needs no
// space unless the record has grown by a page.
//
// ErrNoSpace, ErrTooLarge and ErrFormat mean that the record could not be stored, and that the
// previous one durably counts as not current instead. The image remains usable. ErrNoSpace also
// stands for a lack of file descriptors or memory.
func (i *Image) StoreLayout(l *block.Layout) error { return i.handle.StoreLayout(l) }

// AbandonLayout durably makes the layout record count as not current, until the next StoreLayout.
// It must precede any use of the image by a primary that does not maintain the record.
func (i *Image) AbandonLayout() error { return i.handle.OutdateLayout() }

// Evidence returns the image's layout record, with what block.Prove needs to judge it.
func (i *Image) Evidence() (e block.Evidence, err error) { return i.handle.Evidence() }

// ReadEvidence reads the layout record in the directory of an image that is not open. It writes
// nothing. It fails only if head.idx has no valid header.
func ReadEvidence(dir vfs.Dir, disk block.DiskID) (block.Evidence, error) {
	h, err := index.ReadNewestHeader(dir)
	if err != nil {
		return block.Evidence{}, err
	}
	return volume.ReadEvidence(dir, disk, h), nil
}

// Stamp returns the highest stamp that was stored; see server/primary/STAMPS.md.
func (i *Image) Stamp() block.Stamp { return i.handle.Headers.Current().Stamp }

// StoreStamp durably raises the stamp. It needs no space, and syncs no data.
func (i *Image) StoreStamp(s block.Stamp) error { return i.RequireStamp(s, 0) }

// RequireStamp checks the image against a stamp that it is known to have stored. An image with a
// lower one was rolled back. One header write then raises the stamp and makes Content older than
// admitted, so the verdict lasts until Restore. With admitted 0 there is no content to distrust.
func (i *Image) RequireStamp(s block.Stamp, admitted block.Generation) error {
	return i.handle.Do(func() error { return i.handle.Headers.RaiseStamp(s, admitted) })
}
