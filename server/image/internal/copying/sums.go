package copying

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// cover records which checksums the clone has of an extent. Called with c.turn held.
func (c *clone) cover(e block.ExtentIndex, legacy bool, stored uint32) {
	r := c.extent(e)
	r.legacy, r.stored = r.legacy || legacy, stored
}

// createSums creates the clone's head.sum, unless it has one.
func (c *clone) createSums() (err error) {
	if c.sums == nil {
		c.sums, err = c.disk.OpenFile(c.dir, sums.FileName, vfs.Create|vfs.Exclusive)
	}
	return err
}

// reflinkSums shares an extent's pages. Those that a damaged head.sum lacks are damaged in the
// clone too.
func (c *clone) reflinkSums(from *sums.Sums, e block.ExtentIndex) error {
	source := from.File()
	if source == nil {
		return nil
	}
	info, err := source.Stat()
	if err != nil {
		return err
	}
	l := from.Layout
	off, end := l.First(e)*index.PageSize, min(grid.Down(info.Size), l.First(e+1)*index.PageSize)
	if end <= off {
		return nil
	}
	if err := c.createSums(); err != nil {
		return err
	}
	return c.reflinkOrCopy(c.sums, source, off, end)
}

func (c *clone) syncSums() error {
	if c.sums == nil {
		return nil
	}
	return c.sums.Sync()
}
