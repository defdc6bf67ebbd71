package copying

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// install makes the retired base the volume's image again, with the index of a new clone.
func (r *revert) install() error {
	r.turn.Lock()
	defer r.turn.Unlock()
	return r.replacing(r.proceed, func(live *volume.Entry) error {
		return r.history.Retired.Owner.WhileClosed(true, func() error { return r.rename(live) })
	})
}

// rename gives the closed base its new files and its name.
func (r *revert) rename(live *volume.Entry) error {
	h, d := r.history, r.disk
	if err := d.Err(); err != nil {
		return err
	}
	if err := d.InDir(h.Retired.Dir, r.replaceFiles); err != nil {
		return err
	}
	if err := r.proceed(); err != nil {
		return err
	}
	if err := d.Volumes.Rename(h.Retired.Dir, d.Volumes, r.Volume.String()); err != nil {
		return err
	}
	live.Exists.Store(true)
	h.Reinstate()
	if err := d.Volumes.Sync(); err != nil {
		return d.Fail(err)
	}
	r.closeFiles()
	r.End(errWhole)
	_ = device.RemoveDir(d.Volumes, r.dir) // or the next open of the disk does
	return nil
}

// replaceFiles renews all files of the closed base but its data and checksums. Snapshots need only
// the index, and can use either version.
func (r *revert) replaceFiles(dir vfs.Dir) error {
	const next = index.FileName + vfs.NewSuffix
	d := r.disk
	for _, name := range []string{next, volume.LayoutFile, volume.DescriptionFile, volume.MinorityFile, changes.FileName} {
		if err := dir.Unlink(name); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	hasLayout, err := r.describe(dir)
	if err != nil {
		return err
	}
	old, err := dir.Open(index.FileName, vfs.ReadOnly)
	if err != nil {
		return err
	}
	defer old.Close()
	if err := device.WriteNew(dir, next, func(f vfs.File) error { return r.renewIndex(f, old, hasLayout) }); err != nil {
		return err
	}
	if err := dir.Rename(next, dir, index.FileName); err != nil {
		return err
	}
	if err := dir.Sync(); err != nil {
		return d.Fail(err)
	}
	return r.shorten(dir)
}

// renewIndex writes an index that was never sealed, with the old one's knowledge of checksums.
func (r *revert) renewIndex(f, old vfs.File, hasLayout bool) error {
	x := r.base.Index
	h, before := r.header(hasLayout), r.base.Headers.Current()
	h.MayHaveSums, h.Link = before.MayHaveSums, index.Link{Chain: r.history.ID}
	h.Pairing = snapshot.PairedWith(before.Pairing, r.history.Chain)
	if err := index.WriteNewHeader(f, h); err != nil {
		return err
	}
	return x.RenewRecords(f, old, r.Size, r.renewRecord)
}

// renewRecord keeps the bits that make checksums uncertain, if the last checkpoint has left any.
func (r *revert) renewRecord(old index.Slot) index.Slot {
	s := index.Slot{
		Extent: old.Extent, Flags: old.Flags & (index.Written | index.Summed), AllocatedAt: r.Generation,
		Behind: old.Behind & old.Stale, Stale: old.Stale, Paged: old.Paged,
	}
	if !r.Takes(s.Extent) {
		s.Flags |= index.Kept
		return s
	}
	behind, _ := r.DirtyBits(s.Extent)
	if s.Flags |= index.Present; behind != 0 {
		s.Flags, s.Behind = s.Flags|index.Written, s.Behind|behind
	}
	return s
}

// shorten ends head.img at the volume's size. Under the old index, that would lose the last extent.
func (r *revert) shorten(dir vfs.Dir) error {
	if info, err := dir.Stat(datafile.FileName); err != nil || info.Size <= r.Size {
		return err
	}
	f, err := dir.Open(datafile.FileName, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Truncate(r.Size); err != nil {
		return err
	}
	return f.Sync()
}
