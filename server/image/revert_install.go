package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// install makes the retired base the volume's image again, with the index of a new clone.
func (r *revert) install() error {
	h, d := r.reverts, r.reverts.disk
	r.turn.Lock()
	defer r.turn.Unlock()
	return d.replacing(r.clone, r.proceed, func(live *holder) error {
		h.retired.mu.Lock()
		defer h.retired.mu.Unlock()
		if err := errors.Join(h.retired.close(true), d.Err()); err != nil {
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
		h.linked.Store(true)
		h.retired.exists.Store(false)
		h.attach(nil) // a borrower that has just looked under the old name looks again
		if err := d.volumes.Sync(); err != nil {
			return d.fail(err)
		}
		r.closeFiles()
		r.snapshot.image.endClone(r.clone, errWhole)
		_ = removeDir(d.volumes, r.dir) // or the next open of the disk does
		return nil
	})
}

// replaceFiles renews all files of the closed base but its data and checksums. Snapshots need only the
// index, and can use either version.
func (r *revert) replaceFiles(dir vfs.Dir) error {
	const next = indexFile + vfs.NewSuffix
	d := r.reverts.disk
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
	x := &r.base.index
	h := r.header(x.geometry, hasLayout)
	h.format2, h.link = x.header.format2, link{chain: r.reverts.id}
	h.pairing = x.header.pairing.with(r.reverts.chain)
	if err := writeAll(f, h.pages()); err != nil {
		return err
	}
	before, pages := make([]byte, groupSize), make([]byte, groupSize)
	end := block.RunIndex(x.geometry.Runs(r.Size)).First()
	for first := block.ExtentIndex(0); first < end; first += slotsPerPage {
		if g := x.group(first); g == nil || g.present.Load()|g.kept.Load() == 0 {
			continue
		}
		off := groupOffset(int64(first / slotsPerPage))
		if err := readUpTo(old, before, off); err != nil {
			return err
		}
		clear(pages)
		for e := first; e < min(end, first+slotsPerPage); e++ {
			at := (e - first) * slotSize
			if s, state := decodeRecord(before[at:], before[pageSize+at:], e); state == good && x.holds(e) {
				encodeNewRecord(pages, r.renewRecord(s))
			}
		}
		if _, err := f.WriteAt(pages, off); err != nil {
			return err
		}
	}
	return nil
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
	g, n := r.groups[s.extent/slotsPerPage], s.extent%slotsPerPage
	if s.flags |= present; g.behind[n] != 0 {
		s.flags, s.behind = s.flags|written, s.behind|g.behind[n]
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
