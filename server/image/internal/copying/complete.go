package copying

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// complete turns the reflinked data into an independent image.
func (cp *Copier) complete(c *clone) error {
	c.turn.Lock()
	defer c.turn.Unlock()
	if c.Outcome() != nil {
		return nil
	}
	if err := c.fill(); err != nil {
		return err
	}
	if !c.Snapshot {
		cp.content.noteShared()
	}
	return c.publish(func() error {
		if err := cp.Disk.Err(); err != nil {
			return err
		}
		return c.Outcome()
	}, func() { c.End(errWhole) })
}

// fill writes the new volume's other files, and syncs all files and the directory.
func (c *clone) fill() error {
	return c.disk.InDir(c.dir, func(dir vfs.Dir) error {
		hasLayout, err := c.describe(dir)
		if err != nil {
			return err
		}
		return errors.Join(
			c.syncFiles(),
			c.inheritChanges(),
			device.WriteNew(dir, index.FileName, func(f vfs.File) error { return c.writeIndex(f, hasLayout) }),
			dir.Sync(),
		)
	})
}

// inheritChanges makes the snapshot of a backup a baseline, and gives it the changes since the
// earlier ones. Without room for them, the backup asks another disk.
func (c *clone) inheritChanges() error {
	if c.cut == nil {
		return nil
	}
	c.from.Changes.Prune(c.Baselines)
	earlier := c.from.Changes.Name(c.cut, block.Baseline{Snapshot: c.Volume, Generation: c.Generation})
	return device.OnlyIO(earlier.Store(c.disk, c.dir, c.header(false).Owner()))
}

// describe creates and syncs volume.json, and head.lay if the clone has a layout record.
func (c *clone) describe(dir vfs.Dir) (hasLayout bool, err error) {
	record, whole, err := c.firstLayout()
	if err != nil {
		return false, err
	}
	text, err := volume.Description{ID: c.Volume, Name: c.Name, Size: c.Size, Whole: whole}.Encode()
	if err == nil && record != nil {
		err = volume.WriteNewLayout(dir, record)
	}
	if err != nil {
		return false, err
	}
	return record != nil, device.WriteNew(dir, volume.DescriptionFile, func(f vfs.File) error { return device.WriteAll(f, text) })
}

func (c *clone) header(hasLayout bool) index.Header {
	g := c.disk.Geometry
	return index.Header{
		ExtentSize: g.ExtentSize, Volume: c.Volume, Generation: c.Generation, Content: c.Generation, Size: c.Size,
		MayHaveSums: c.mayHaveSums, LayoutCurrent: hasLayout, Link: c.link(),
	}
}

// writeIndex writes both pages of each record. The clone has no unflushed bits.
func (c *clone) writeIndex(f vfs.File, hasLayout bool) error {
	if err := index.WriteNewHeader(f, c.header(hasLayout)); err != nil {
		return err
	}
	data := datafile.Finder{File: c.img}
	return index.WriteNewRecords(f, func(yield func(index.Slot, error) bool) {
		for e := range c.Extents {
			if c.has(e) && !yield(c.newRecord(e, &data)) {
				return
			}
		}
	})
}

// newRecord returns the first record of an extent in the new image.
func (c *clone) newRecord(e block.ExtentIndex, data *datafile.Finder) (s index.Slot, err error) {
	g := c.disk.Geometry
	behind, wasSuspect := c.DirtyBits(e)
	s = index.Slot{Extent: e, Flags: index.Present, AllocatedAt: c.Generation, Behind: behind}
	var at int64 // any extent of a logged snapshot may have data
	if !c.Snapshot {
		if at, err = data.From(int64(e) * g.ExtentSize); err != nil {
			return s, err
		}
	}
	if behind != 0 || at < (int64(e)+1)*g.ExtentSize {
		s.Flags |= index.Written
	}
	if !c.mayHaveSums {
		return s, nil
	}
	if s.Paged = c.extent(e).stored; !c.extent(e).legacy {
		s.Flags |= index.Summed
	}
	if wasSuspect {
		s.Flags |= index.Suspect
	}
	return s, nil
}

// publish makes a complete clone its volume's image, unless may returns an error. Called with
// c.turn held.
func (c *clone) publish(may func() error, done func()) error {
	d := c.disk
	return c.replacing(may, func(h *volume.Entry) error {
		if err := may(); err != nil {
			return err
		}
		if err := d.Volumes.Rename(c.dir, d.Volumes, c.Volume.String()); err != nil {
			return err
		}
		c.closeFiles()
		h.Exists.Store(true)
		h.Reflinks.Add(1)
		if err := d.Volumes.Sync(); err != nil {
			return d.Fail(err)
		}
		done()
		return nil
	})
}

// replacing calls install once the new volume has no image, unless may returns an error.
func (c *clone) replacing(may func() error, install func(*volume.Entry) error) error {
	return c.disk.BeforeClose(func() error { return c.from.shared.Replace(c.Clone, c.Done(), may, install) })
}

// firstLayout returns the clone's encoded layout record, and whether the clone is whole. A clone
// has no record if its source had no current one at the point in time.
func (c *clone) firstLayout() (record []byte, whole bool, err error) {
	if c.layout == nil {
		return nil, false, nil
	}
	l, g := c.layout.ForClone(c.Clone), c.disk.Geometry
	if record, err = l.Encode(); errors.Is(err, block.ErrTooLarge) {
		return nil, false, nil
	}
	lost := func(groups []block.GroupIndex) []block.ExtentIndex {
		return index.Lacking(groups, g.Extents(c.Size), c.has)
	}
	return record, volume.IsWhole(l, c.disk.ID, c.Generation, lost), err
}
