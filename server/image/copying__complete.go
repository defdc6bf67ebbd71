package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// complete turns the reflinked data into an independent image.
func (i *copier) complete(c *clone) error {
	c.turn.Lock()
	defer c.turn.Unlock()
	if c.outcome() != nil {
		return nil
	}
	if err := c.fill(i.disk); err != nil {
		return err
	}
	if !c.Logged {
		i.content.noteShared()
	}
	return c.install(func() error {
		if err := i.disk.Err(); err != nil {
			return err
		}
		return c.outcome()
	}, func() { c.end(errWhole) })
}

// fill writes the new volume's other files, and syncs all files and the directory.
func (c *clone) fill(d *device) error {
	return d.inDir(c.dir, func(dir vfs.Dir) error {
		hasLayout, err := c.describe(d, dir)
		if err != nil {
			return err
		}
		return errors.Join(
			c.syncFiles(),
			writeNew(dir, indexFile, func(f vfs.File) error { return c.writeIndex(f, d.geometry, hasLayout) }),
			dir.Sync(),
		)
	})
}

// describe creates and syncs volume.json, and head.lay if the clone has a layout record.
func (c *clone) describe(d *device, dir vfs.Dir) (hasLayout bool, err error) {
	record, whole, err := c.firstLayout(d.id, d.geometry)
	if err != nil {
		return false, err
	}
	text, err := description{ID: c.Volume, Name: c.Name, Size: c.Size, Whole: whole}.encode()
	if err == nil && record != nil {
		err = writeNewLayout(dir, record)
	}
	if err != nil {
		return false, err
	}
	return record != nil, writeNew(dir, volumeFile, func(f vfs.File) error { return writeAll(f, text) })
}

func (c *clone) header(g block.Geometry, hasLayout bool) header {
	return header{
		extentSize: g.ExtentSize, volume: c.Volume, generation: c.Generation, content: c.Generation, size: c.Size,
		format2: c.format2, layoutCurrent: hasLayout, link: c.link(),
	}
}

// writeIndex writes both pages of each record. The clone has no unflushed bits.
func (c *clone) writeIndex(f vfs.File, g block.Geometry, hasLayout bool) error {
	if err := writeNewHeader(f, c.header(g, hasLayout)); err != nil {
		return err
	}
	data := dataFinder{file: c.img}
	return writeNewRecords(f, func(yield func(slot, error) bool) {
		for e := range c.extents {
			if c.has(e) && !yield(c.newRecord(e, g, &data)) {
				return
			}
		}
	})
}

// newRecord returns the first record of an extent in the new image.
func (c *clone) newRecord(e block.ExtentIndex, g block.Geometry, data *dataFinder) (s slot, err error) {
	behind, wasSuspect := c.marks(e)
	s = slot{extent: e, flags: present, allocatedAt: c.Generation, behind: behind}
	var at int64 // any extent of a logged snapshot may have data
	if !c.Logged {
		if at, err = data.from(int64(e) * g.ExtentSize); err != nil {
			return s, err
		}
	}
	if behind != 0 || at < (int64(e)+1)*g.ExtentSize {
		s.flags |= written
	}
	if !c.format2 {
		return s, nil
	}
	if s.paged = c.extent(e).stored; !c.extent(e).legacy {
		s.flags |= summed
	}
	if wasSuspect {
		s.flags |= suspect
	}
	return s, nil
}

// install makes a complete clone its volume's image, unless may returns an error. Called with
// c.turn held.
func (c *clone) install(may func() error, done func()) error {
	d := c.disk
	return c.replacing(may, func(h *volumeEntry) error {
		if err := may(); err != nil {
			return err
		}
		if err := d.volumes.Rename(c.dir, d.volumes, c.Volume.String()); err != nil {
			return err
		}
		c.closeFiles()
		h.exists.Store(true)
		h.reflinks.Add(1)
		if err := d.volumes.Sync(); err != nil {
			return d.fail(err)
		}
		done()
		return nil
	})
}

// replacing calls install once the new volume has no image, unless may returns an error.
func (c *clone) replacing(may func() error, install func(*volumeEntry) error) error {
	return c.from.shared.installer.replacing(c.Cut, c.Done(), may, install)
}

// firstLayout returns the clone's encoded layout record, and whether the clone is whole. A clone has
// no record if its source had no current one at the point in time.
func (c *clone) firstLayout(disk block.DiskID, g block.Geometry) (record []byte, whole bool, err error) {
	if c.layout == nil {
		return nil, false, nil
	}
	l := c.layout.ForCut(c.Cut)
	if record, err = l.Encode(); errors.Is(err, block.ErrTooLarge) {
		return nil, false, nil
	}
	return record, isWhole(l, disk, c.Generation, func(runs []block.RunIndex) (lost []block.ExtentIndex) {
		for _, r := range runs {
			for e := r.First(); e < r.First()+block.ExtentsPerRun && int64(e) < g.Extents(c.Size); e++ {
				if !c.has(e) {
					lost = append(lost, e)
				}
			}
		}
		return lost
	}), err
}
