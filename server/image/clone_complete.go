package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// complete turns the reflinked data into an independent image.
func (i *Image) complete(c *clone) error {
	c.turn.Lock()
	defer c.turn.Unlock()
	if c.outcome() != nil {
		return nil
	}
	if err := c.fill(i.disk); err != nil {
		return err
	}
	if !c.Logged {
		i.pieces.reflinks.Add(1)
		if i.logged != nil {
			i.logged.history.noteReflink()
		}
	}
	return i.disk.adoptClone(c, func() error {
		if err := i.disk.Err(); err != nil {
			return err
		}
		return c.outcome()
	}, func() { c.end(errWhole) })
}

// fill writes the new volume's other files, and syncs all files and the directory.
func (c *clone) fill(d *Disk) error {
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
func (c *clone) describe(d *Disk, dir vfs.Dir) (hasLayout bool, err error) {
	record, whole, err := c.firstLayout(d.id, d.geometry)
	if err != nil {
		return false, err
	}
	text, err := Description{ID: c.Volume, Name: c.Name, Size: c.Size, Whole: whole}.encode()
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

// adoptClone installs a complete clone as its volume's image, unless may returns an error. Called with
// c.turn held.
func (d *Disk) adoptClone(c *clone, may func() error, done func()) error {
	return d.replacing(c, may, func(h *holder) error {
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

// replacing calls install with the lock of the clone's volume, once that has no image, unless may
// returns an error. An existing image must come from an earlier attempt, because the volume is not used
// until an attempt has succeeded.
func (d *Disk) replacing(c *clone, may func() error, install func(*holder) error) error {
	return d.beforeClose(func() error { return d.replace(c, may, install) })
}

func (d *Disk) replace(c *clone, may func() error, install func(*holder) error) error {
	h := d.place(c.Volume)
	select {
	case h.mu <- struct{}{}:
	case <-c.Done(): // the lock's holder may be waiting for the source to close
		return may()
	}
	defer h.mu.Unlock()
	defer h.backlog.examineAll()
	if err := may(); err != nil {
		return err
	}
	if h.exists.Load() {
		before, err := h.peek(d, c.Volume)
		if err == nil && before.sealed() {
			return fmt.Errorf("%w: disk %s already has a used replica of the volume: the metadata service must have been "+
				"restored from an older backup; restore a newer one",
				block.ErrPrecondition, d.name)
		}
		if err == nil && before.generation >= c.Generation {
			return fmt.Errorf("%w: disk %s has the volume at generation %d", block.ErrStale, d.name, before.generation)
		}
		if err != nil && !errors.Is(err, block.ErrCorrupt) {
			return err
		}
		if err := d.putAside(h, c.Volume, "left over from an unfinished snapshot or clone"); err != nil {
			return err
		}
		defer func() { _ = d.purge(c.Volume) }() // on failure, the collector purges it later
	}
	return install(h)
}

// peek returns an image's header, or the errors of an open. It opens no logged snapshot, which would
// wait for its source's lock. Called with the holder's lock.
func (h *holder) peek(d *Disk, id block.VolumeID) (header, error) {
	if h.img.Load() == nil {
		if stored, err := peekHeader(d.device, id.String()); err != nil || stored.link.layer != 0 {
			return stored, err
		}
	}
	img, err := h.open(d, id)
	if err != nil {
		return header{}, err
	}
	return img.index.Header(), nil
}
