package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// sumsPending reports whether e's checksums must be reflinked before anything in e changes. Called
// with index.mu held; c may be nil.
func (c *clone) sumsPending(e block.ExtentIndex) bool {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) || c.groups[e/slotsPerPage] == nil {
		return false
	}
	return c.groups[e/slotsPerPage].pendingSums>>(e%slotsPerPage)&1 != 0
}

// giveSums gives a clone in progress the checksums of an extent, unless it has them. A failure
// aborts the clone. Called with c.turn held.
func (i *Image) giveSums(c *clone, e block.ExtentIndex) {
	x := &i.index
	x.mu.Lock()
	pending := x.making == c && c.sumsPending(e)
	x.mu.Unlock()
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
	x.mu.Lock()
	defer x.mu.Unlock()
	c.groups[e/slotsPerPage].pendingSums &^= 1 << (e % slotsPerPage)
}

// shareSums is giveSums for a plain image.
func (i *Image) shareSums(c *clone, e block.ExtentIndex) error {
	x := &i.index
	err := i.touchUncertain(e)
	if err == nil {
		err = i.sums.flush(i.sums.pagesOf(e))
	}
	x.mu.Lock()
	legacy, stored := x.coverageOf(e)
	if err == nil && x.uncertain[e] != nil { // a page was dropped
		err = block.ErrNoSpace
	}
	x.mu.Unlock()
	if c.cover(e, legacy, stored); err != nil || stored == 0 {
		return err
	}
	return i.reflinkSums(c, e)
}

// cover records which checksums the clone has of an extent. Called with c.turn held.
func (c *clone) cover(e block.ExtentIndex, legacy bool, stored uint32) {
	g, n := c.groups[e/slotsPerPage], e%slotsPerPage
	if g.stored[n] = stored; legacy {
		g.legacy |= 1 << n
	}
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

// describeSums completes the clone's record of the n-th extent of the group.
func (g *cloneGroup) describeSums(s *slot, n int) {
	if s.paged = g.stored[n]; g.legacy>>n&1 == 0 {
		s.flags |= summed
	}
	if g.suspect>>n&1 != 0 {
		s.flags |= suspect
	}
}

func (c *clone) syncSums() error {
	if c.sums == nil {
		return nil
	}
	return c.sums.Sync()
}
