package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// owesSums reports whether e's checksums must be reflinked before anything in e changes. Called
// with index.mu held; c may be nil.
func (c *cut) owesSums(e block.ExtentIndex) bool {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) || c.groups[e/slotsPerPage] == nil {
		return false
	}
	return c.groups[e/slotsPerPage].owedSums>>(e%slotsPerPage)&1 != 0
}

// giveSums gives a clone in progress the checksums of an extent, unless it has them. A failure
// aborts the clone. Called with c.turn held.
func (i *Image) giveSums(c *cut, e block.ExtentIndex) {
	x := &i.index
	x.mu.Lock()
	owed, doubted := x.making == c && c.owesSums(e), x.doubtedPages(e)
	x.mu.Unlock()
	if !owed {
		return
	}
	err := i.sums.touch(doubted)
	if err == nil {
		err = i.sums.flush(i.sums.pagesOf(e))
	}
	x.mu.Lock()
	legacy, stored := x.coverageOf(e)
	if err == nil && x.doubts[e] != nil { // a page was dropped
		err = block.ErrNoSpace
	}
	x.mu.Unlock()
	if err == nil && stored != 0 {
		err = i.reflinkSums(c, e)
	}
	if err != nil {
		i.abandonCut(c, fmt.Errorf("%s: %w", sumFile, err))
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	g, n := c.groups[e/slotsPerPage], e%slotsPerPage
	g.owedSums &^= 1 << n
	if g.stored[n] = stored; legacy {
		g.legacy |= 1 << n
	}
}

// reflinkSums shares an extent's pages. Those that a damaged head.sum lacks are damaged in the
// clone too.
func (i *Image) reflinkSums(c *cut, e block.ExtentIndex) error {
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
	return i.disk.reflinkOrCopy(c.sums, *source, off, end)
}

// describeSums completes the clone's record of the n-th extent of the group.
func (g *cutGroup) describeSums(s *slot, n int) {
	if s.paged = g.stored[n]; g.legacy>>n&1 == 0 {
		s.flags |= summed
	}
	if g.suspect>>n&1 != 0 {
		s.flags |= suspect
	}
}

func (c *cut) syncSums() error {
	if c.sums == nil {
		return nil
	}
	return c.sums.Sync()
}

func (c *cut) closeFiles() {
	for _, f := range []vfs.File{c.img, c.sums} {
		if f != nil {
			_ = f.Close()
		}
	}
}
