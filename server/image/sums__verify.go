package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file compares and updates the checksums in cached pages. A page must be pinned for that.

// sumBatch is the number of checksums that are computed between two acquisitions of the cache's lock.
const sumBatch = 32

// slot returns the position in the page of the block at off.
func (p *cachedPage) slot(off int64) int { return int((off - p.start) / grid.Grain) }

// clip returns the part of a range that the page covers.
func (p *cachedPage) clip(off, end int64) (from, to int64) { return max(off, p.start), min(end, p.end) }

// locked calls f with the cache's lock held.
func (p *cachedPage) locked(f func()) {
	c := p.owner.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

// withSums calls f, under the lock, with the checksum of each block of data that the page covers.
// data starts at off and consists of whole blocks. It stops when f returns false.
func (p *cachedPage) withSums(data []byte, off int64, f func(at int64, sum uint32) bool) bool {
	var sums [sumBatch]uint32
	ok := true
	for at, end := p.clip(off, off+int64(len(data))); ok && at < end; at += sumBatch * grid.Grain {
		batch := sums[:min(sumBatch, (end-at)/grid.Grain)]
		for n := range batch {
			batch[n] = blockSum(data[at-off+int64(n)*grid.Grain:])
		}
		p.locked(func() {
			for n := 0; ok && n < len(batch); n++ {
				ok = f(at+int64(n)*grid.Grain, batch[n])
			}
		})
	}
	return ok
}

// classify returns the condition of the block at off, and counts a corrupt one once. Called with
// the cache's lock held.
func (p *cachedPage) classify(off int64, sum uint32) block.Condition {
	n := p.slot(off)
	found := p.data.get(n).condition(sum)
	if found == block.Corrupt && !p.isNoticed(n) {
		p.noticed[n/64] |= 1 << (n % 64)
		p.owner.cache.countCorrupt(corruption{off, p.data.get(n).sum, sum})
	}
	return found
}

func (p *cachedPage) isNoticed(n int) bool { return p.noticed[n/64]>>(n%64)&1 != 0 }

// entries calls f, under the lock, with the page's entries in a range of whole blocks.
func (p *cachedPage) entries(off, end int64, f func(at int64, e entry)) {
	p.locked(func() {
		for at, to := p.clip(off, end); at < to; at += grid.Grain {
			f(at, p.data.get(p.slot(at)))
		}
	})
}

// each visits the pages of a range in order, and may block. If sparse is set, it skips pages that
// are known to describe only zeros.
func (s *sums) each(off, end int64, sparse bool, visit func(*cachedPage) error) error {
	for n, last := s.layout.page(off), s.layout.page(end-1); n <= last; n++ {
		if sparse && s.pristine(n) {
			continue
		}
		p, err := s.cache.pin(fromDevice, s, n)
		if err != nil {
			return err
		}
		err = visit(p)
		s.cache.unpin(p)
		if err != nil {
			return err
		}
	}
	return nil
}

// pristine reports whether a page has never changed since its extent was allocated. It looks at the
// cache first, because a page leaves it only after its origin is up to date.
func (s *sums) pristine(number int64) bool {
	return !s.isCached(number) && s.index.origin(number) == origin{}
}

// verify returns ErrCorrupt unless a read may return all of data, whole blocks from off.
func (s *sums) verify(data []byte, off int64) error {
	return s.each(off, off+int64(len(data)), false, func(p *cachedPage) (err error) {
		p.withSums(data, off, func(at int64, sum uint32) bool {
			if found := p.classify(at, sum); !found.Readable() && err == nil {
				err = blockError(s.disk, at, found)
			}
			return true // count all corrupt blocks
		})
		return err
	})
}

// blockError returns the ErrCorrupt for a block that a read must not return.
func blockError(d *device, off int64, found block.Condition) error {
	what := "has no trusted checksum"
	switch {
	case found == block.Unreadable:
		what = "is unreadable"
	case found.Bad():
		what = "does not match its checksum"
	}
	return fmt.Errorf("%w: the block at %d on disk %s %s", block.ErrCorrupt, off, d.name, what)
}

// holeEnd returns how far, up to end, the blocks of a hole at off all have a condition that accept
// takes, or all have one that it rejects. right tells which.
func (s *sums) holeEnd(off, end int64, accept func(block.Condition) bool) (next int64, right bool, err error) {
	if !s.on() {
		return end, true, nil
	}
	return s.storedHoleEnd(off, end, accept)
}

// storedHoleEnd is holeEnd whatever the checksum mode.
func (s *sums) storedHoleEnd(off, end int64, accept func(block.Condition) bool) (next int64, right bool, err error) {
	next, right = end, true
	for at := grid.Down(off); at < next && err == nil; {
		_, stop := s.layout.span(s.layout.page(at))
		stop = min(stop, grid.Up(end))
		err = s.each(at, stop, true, func(p *cachedPage) error {
			p.entries(at, stop, func(at int64, e entry) {
				switch ok := accept(e.condition(0)); {
				case at == grid.Down(off):
					right = ok
				case ok != right:
					next = min(next, at)
				}
			})
			return nil
		})
		if at = stop; !right { // the next page may be one that each skips
			next = min(next, stop)
		}
	}
	return next, right, err
}

// stepEnd returns how far, up to end, holeEnd gets from off by loading one page.
func (s *sums) stepEnd(off, end int64) int64 {
	for n, last := s.layout.page(off), s.layout.page(end-1); s.on() && n < last; n++ {
		if !s.pristine(n) && !s.isCached(n) {
			_, stop := s.layout.span(n)
			return stop
		}
	}
	return end
}

// condemnedIn lists the page's condemned blocks in a range.
func (p *cachedPage) condemnedIn(off, end int64) (blocks []int64) {
	p.entries(off, end, func(at int64, e entry) {
		if e.condemned() {
			blocks = append(blocks, at)
		}
	})
	return blocks
}

// readable reports whether a read may return the page's part of data, which was read at off.
func (p *cachedPage) readable(data []byte, off int64) bool {
	return p.withSums(data, off, func(at int64, sum uint32) bool { return p.data.get(p.slot(at)).condition(sum).Readable() })
}

// changedRange returns the range that the page covers, unless it is unchanged.
func (p *cachedPage) changedRange() (r grid.Range, changed bool) {
	return grid.Range{Off: p.start, End: p.end}, !p.owner.unchanged(p.number)
}

// conditionOf classifies one block, and counts it if it is corrupt.
func (s *sums) conditionOf(content []byte, off int64) (found block.Condition, err error) {
	err = s.each(off, off+grid.Grain, false, func(p *cachedPage) error {
		p.withSums(content, off, func(at int64, sum uint32) bool {
			found = p.classify(at, sum)
			return true
		})
		return nil
	})
	return found, err
}

// inspect completes the descriptions of the blocks from off on, and counts the corrupt ones.
func (s *sums) inspect(off int64, found []block.Inspected) error {
	// The zero value of Inspected is right for zeros in a page that describes only zeros.
	sparse := !slices.ContainsFunc(found, func(b block.Inspected) bool { return b != block.Inspected{} })
	end := off + int64(len(found))*grid.Grain
	return s.each(off, end, sparse, func(p *cachedPage) error {
		p.entries(off, end, func(at int64, e entry) {
			b := &found[(at-off)/grid.Grain]
			if e.describe(b); b.Condition == block.Corrupt {
				p.classify(at, b.Sum) // counts it
			}
		})
		return nil
	})
}

// condemnedIn returns the blocks of a range that head.sum records as lost.
func (s *sums) condemnedIn(r grid.Range) (set grid.Ranges, err error) {
	if !s.index.mayHaveSums() {
		return nil, nil
	}
	err = s.each(r.Off, r.End, true, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(off int64, e entry) {
			if e.condemned() {
				set.Add(grid.WholeBlocks(off, grid.Grain))
			}
		})
		return nil
	})
	return set, err
}
