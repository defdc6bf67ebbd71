package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// giveSums gives a clone in progress the checksums of an extent, unless it has them. A failure
// aborts the clone. Called with c.turn held.
func (i *Image) giveSums(c *clone, e block.ExtentIndex) {
	_, pending := c.pending(e)
	var err error
	switch {
	case !pending:
		return
	case c.layer != nil:
		err = i.logged.giveExtent(c, e)
	case i.logged != nil:
		err = i.logged.composeSums(c, e)
	default:
		err = i.shareSums(c, e)
	}
	if err != nil {
		i.abandonClone(c, fmt.Errorf("checksums of extent %d: %w", e, err))
		return
	}
	c.releaseExtent(e)
}

// shareSums is giveSums for a plain image.
func (i *Image) shareSums(c *clone, e block.ExtentIndex) error {
	err := i.sums.touchUncertain(e)
	if err == nil {
		err = i.sums.flush(i.sums.pagesOf(e))
	}
	legacy, stored, uncertain := i.index.pagesOf(e)
	if err == nil && uncertain { // a page was dropped
		err = block.ErrNoSpace
	}
	if c.cover(e, legacy, stored); err != nil || stored == 0 {
		return err
	}
	return i.reflinkSums(c, e)
}

// cover records which checksums the clone has of an extent. Called with c.turn held.
func (c *clone) cover(e block.ExtentIndex, legacy bool, stored uint32) {
	r := c.extent(e)
	r.legacy, r.stored = r.legacy || legacy, stored
}

// createSums creates the clone's head.sum, unless it has one.
func (c *clone) createSums(d *Disk) (err error) {
	if c.sums == nil {
		c.sums, err = d.openFile(c.dir, sumFile, vfs.Create|vfs.Exclusive)
	}
	return err
}

// reflinkSums shares an extent's pages. Those that a damaged head.sum lacks are damaged in the
// clone too.
func (i *Image) reflinkSums(c *clone, e block.ExtentIndex) error {
	source := i.sums.file.Load()
	if source == nil {
		return nil
	}
	info, err := (*source).Stat()
	if err != nil {
		return err
	}
	l := i.sums.layout
	off, end := l.first(e)*pageSize, min(grid.Down(info.Size), l.first(e+1)*pageSize)
	if end <= off {
		return nil
	}
	if err := c.createSums(i.disk); err != nil {
		return err
	}
	return i.disk.reflinkOrCopy(c, c.sums, *source, off, end)
}

func (c *clone) syncSums() error {
	if c.sums == nil {
		return nil
	}
	return c.sums.Sync()
}
