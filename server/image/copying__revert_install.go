package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// install makes the retired base the volume's image again, with the index of a new clone.
func (r *revert) install() error {
	r.turn.Lock()
	defer r.turn.Unlock()
	return r.replacing(r.proceed, func(live *volumeEntry) error {
		return r.history.retired.owner.whileClosed(true, func() error { return r.rename(live) })
	})
}

// rename gives the closed base its new files and its name.
func (r *revert) rename(live *volumeEntry) error {
	h, d := r.history, r.disk
	if err := d.Err(); err != nil {
		return err
	}
	if err := d.inDir(h.retired.dir, r.replaceFiles); err != nil {
		return err
	}
	if err := r.proceed(); err != nil {
		return err
	}
	if err := d.volumes.Rename(h.retired.dir, d.volumes, r.Volume.String()); err != nil {
		return err
	}
	live.exists.Store(true)
	h.reinstate()
	if err := d.volumes.Sync(); err != nil {
		return d.fail(err)
	}
	r.closeFiles()
	r.end(errWhole)
	_ = removeDir(d.volumes, r.dir) // or the next open of the disk does
	return nil
}

// replaceFiles renews all files of the closed base but its data and checksums. Snapshots need only the
// index, and can use either version.
func (r *revert) replaceFiles(dir vfs.Dir) error {
	const next = indexFile + vfs.NewSuffix
	d := r.disk
	for _, name := range []string{next, layoutFile, volumeFile, minorityFile} {
		if err := dir.Unlink(name); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	hasLayout, err := r.describe(d, dir)
	if err != nil {
		return err
	}
	old, err := dir.Open(indexFile, vfs.ReadOnly)
	if err != nil {
		return err
	}
	defer old.Close()
	if err := writeNew(dir, next, func(f vfs.File) error { return r.renewIndex(f, old, hasLayout) }); err != nil {
		return err
	}
	if err := dir.Rename(next, dir, indexFile); err != nil {
		return err
	}
	if err := dir.Sync(); err != nil {
		return d.fail(err)
	}
	return r.shorten(dir)
}

// renewIndex writes an index that was never sealed, with the old one's knowledge of checksums.
func (r *revert) renewIndex(f, old vfs.File, hasLayout bool) error {
	x := r.base.index
	h, before := r.header(x.geometry, hasLayout), x.Header()
	h.format2, h.link = before.format2, link{chain: r.history.id}
	h.pairing = pairedWith(before.pairing, r.history.chain)
	if err := writeNewHeader(f, h); err != nil {
		return err
	}
	return x.renewRecords(f, old, r.Size, r.renewRecord)
}

// renewRecord keeps the bits that make checksums uncertain, if the last checkpoint has left any.
func (r *revert) renewRecord(old slot) slot {
	s := slot{
		extent: old.extent, flags: old.flags & (written | summed), allocatedAt: r.Generation,
		behind: old.behind & old.stale, stale: old.stale, paged: old.paged,
	}
	if !r.takes(s.extent) {
		s.flags |= kept
		return s
	}
	behind, _ := r.marks(s.extent)
	if s.flags |= present; behind != 0 {
		s.flags, s.behind = s.flags|written, s.behind|behind
	}
	return s
}

// shorten ends head.img at the volume's size. Under the old index, that would lose the last extent.
func (r *revert) shorten(dir vfs.Dir) error {
	if info, err := dir.Stat(imageFile); err != nil || info.Size <= r.Size {
		return err
	}
	f, err := dir.Open(imageFile, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Truncate(r.Size); err != nil {
		return err
	}
	return f.Sync()
}
