package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file tells the zeros of a preallocated image from its data; see PREALLOCATION.md.

// unchanged is like pristine, but also accepts a page that was only read.
func (s *sums) unchanged(number int64) bool {
	s.cache.mu.Lock()
	p := s.pages[number]
	changed := p != nil && (p.dirty || p.writing)
	s.cache.mu.Unlock()
	return !changed && s.index.origin(number) == origin{}
}

// blankEnd returns how far, up to end, the image is blank from off on, or not blank. A thin image
// is nowhere blank.
func (i *Image) blankEnd(off, end int64) (next int64, blank bool) {
	if !i.preallocated.Load() {
		return end, false
	}
	s := i.sums
	blank = s.unchanged(s.layout.page(off))
	if !blank { // callers may advance by less, and must not look at all further pages each time
		end = min(end, i.index.rangeOf(i.index.geometry.Extent(off)).End)
	}
	for n := s.layout.page(off); ; n++ {
		if _, next = s.layout.span(n); next >= end || s.unchanged(n+1) != blank {
			return min(next, end), blank
		}
	}
}

// skipBlank returns the first offset in [off, end) that is not blank, or end.
func (i *Image) skipBlank(off, end int64) int64 {
	if next, blank := i.blankEnd(off, end); blank {
		return next
	}
	return off
}

// blankIn returns the blank parts of a range.
func (i *Image) blankIn(r grid.Range) (set grid.Ranges) {
	for r.Len() > 0 {
		next, blank := i.blankEnd(r.Off, r.End)
		if blank {
			set.Add(grid.Range{Off: r.Off, End: next})
		}
		r.Off = next
	}
	return set
}

// zeroInPlace zeroes a range of a preallocated image, and keeps its space.
func (i *Image) zeroInPlace(off, length int64) error {
	if length <= block.MaxFill {
		err := i.zeroAllocated(off, length)
		if errors.Is(err, block.ErrNoSpace) {
			return i.giveUpSpace(off, length)
		}
		return err
	}
	return i.zeroWithoutWrites(off, length)
}

// zeroWithoutWrites is zeroInPlace for a long range, or a part of one. It punches out shared blocks.
func (i *Image) zeroWithoutWrites(off, length int64) error {
	whole := grid.Range{Off: off, End: off + length}
	for _, r := range (grid.Ranges{whole}).Without(i.blankIn(whole)) {
		err := i.inSteps(r.Off, r.Len(), i.zeroOwnBlocks)
		if i.backlog.examine(r); errors.Is(err, block.ErrUnsupported) {
			err = i.zeroAllocated(r.Off, r.Len())
		}
		if errors.Is(err, block.ErrNoSpace) {
			err = i.giveUpSpace(r.Off, r.Len())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// zeroOwnBlocks zeroes one step. A trim holds no credit, so it must not allocate holes or replace
// shared blocks.
func (i *Image) zeroOwnBlocks(off, length int64) error {
	m, err := i.mapSpace(grid.WholeBlocks(off, length))
	if err != nil {
		return err
	}
	all := grid.Ranges{{Off: off, End: off + length}}
	own := all.Without(m.holes).Without(m.shared)
	for _, r := range all.Without(own) {
		if err := i.img.PunchHole(r.Off, r.Len()); err != nil {
			return err
		}
	}
	for _, r := range own {
		if err := i.img.ZeroRange(r.Off, r.Len()); err != nil {
			return err
		}
	}
	return nil
}

// giveUpSpace zeroes a range that cannot be zeroed in place on a full disk.
func (i *Image) giveUpSpace(off, length int64) error {
	defer i.backlog.examine(grid.WholeBlocks(off, length))
	return i.trim(off, length)
}

// zeros is holes, plus the blocks of zeros that the snapshot reads from a preallocated base.
func (l *logged) zeros(set grid.Ranges) (grid.Ranges, error) {
	holes, err := l.holes(set...)
	if err != nil {
		return nil, err
	}
	likely, err := l.likelyZeros(set.Without(holes))
	if err != nil || len(likely) == 0 {
		return holes, err
	}
	for _, r := range likely {
		for part := range r.Split(block.MaxFill) {
			holes = holes.Union(l.intactZeros(part))
		}
	}
	return holes, nil
}

// intactZeros reads a range, and returns its undamaged blocks of zeros. It ignores the checksum
// mode, which only a seal sets. A block that cannot be read counts as data.
func (l *logged) intactZeros(r grid.Range) (zeros grid.Ranges) {
	blocks, free := chain.NewBlocks(r)
	defer free()
	set := grid.Ranges{r}
	if l.history.borrow(func(b chain.Base) error { return l.layer.Read(b, blocks, set) }) != nil {
		return nil
	}
	l.image.noteBad(blocks, set)
	for off := range set.Blocks {
		if content, found := blocks.At(off); mayBeHole(found.Condition) && grid.AllZeros(content) {
			zeros.Add(grid.WholeBlocks(off, grid.Grain))
		}
	}
	return zeros
}

// likelyZeros returns the blocks of a set for which a preallocated base has the trusted checksum 0.
func (l *logged) likelyZeros(set grid.Ranges) (likely grid.Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	err = l.history.borrow(func(b chain.Base) (err error) {
		from, ok := b.(base)
		for n := 0; ok && from.image.preallocated.Load() && err == nil && n < len(set); n++ {
			err = from.image.sums.each(set[n].Off, set[n].End, false, func(p *cachedPage) error {
				p.entries(set[n].Off, set[n].End, func(at int64, e entry) {
					if e == (entry{}) {
						likely.Add(grid.WholeBlocks(at, grid.Grain))
					}
				})
				return nil
			})
		}
		return err
	})
	return likely, err
}
