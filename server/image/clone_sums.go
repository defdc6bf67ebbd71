package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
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
	pending, pages := x.making == c && c.sumsPending(e), x.uncertainPages(e)
	x.mu.Unlock()
	if !pending {
		return
	}
	err := i.sums.touch(pages)
	if err == nil {
		err = i.sums.flush(i.sums.pagesOf(e))
	}
	x.mu.Lock()
	legacy, stored := x.coverageOf(e)
	if err == nil && x.uncertain[e] != nil { // a page was dropped
		err = block.ErrNoSpace
	}
	x.mu.Unlock()
	if err == nil && stored != 0 {
		err = i.reflinkSums(c, e)
	}
	if err != nil {
		i.abandonClone(c, fmt.Errorf("%s: %w", sumFile, err))
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	g, n := c.groups[e/slotsPerPage], e%slotsPerPage
	g.pendingSums &^= 1 << n
	if g.stored[n] = stored; legacy {
		g.legacy |= 1 << n
	}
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
	off, end := l.first(e)*pageSize, min(down(info.Size), l.first(e+1)*pageSize)
	if end <= off {
		return nil
	}
	if c.sums == nil {
		if c.sums, err = i.disk.openFile(c.dir, sumFile, vfs.Create|vfs.Exclusive); err != nil {
			return err
		}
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
