package image

import (
	"fmt"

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

// put replaces the entry of the block at off. Called with the cache's lock held, between
// index.begin and index.finish.
func (p *cachedPage) put(off int64, e entry) {
	c, n := p.owner.cache, p.slot(off)
	before := p.data.get(n)
	if e.state == trusted && (before.condemned() || p.isNoticed(n)) {
		p.noticed[n/64] &^= 1 << (n % 64)
		c.repaired++
	}
	if e != before {
		p.data.set(n, e)
		if !p.dirty {
			c.setDirty(p, true)
		}
	}
}

// record stores the checksums of data that was written at off.
func (p *cachedPage) record(data []byte, off int64) {
	p.withSums(data, off, func(at int64, sum uint32) bool {
		if p.put(at, entry{sum: sum}); sum == 0 && !grid.AllZeros(data[at-off:][:grid.Grain]) {
			p.noteData()
		}
		return true
	})
}

// noteData makes the page count as changed, because data can have the checksum of zeros; see
// sums.unchanged. Called like put.
func (p *cachedPage) noteData() { p.owner.cache.setDirty(p, true) }

// entries calls f, under the lock, with the page's entries in a range of whole blocks.
func (p *cachedPage) entries(off, end int64, f func(at int64, e entry)) {
	p.locked(func() {
		for at, to := p.clip(off, end); at < to; at += grid.Grain {
			f(at, p.data.get(p.slot(at)))
		}
	})
}

// markUncertain records that the block at off may have changed. A block that is known to be bad
// stays so. Called like put.
func (p *cachedPage) markUncertain(off int64, e entry) {
	if e.state == trusted && !p.isNoticed(p.slot(off)) {
		p.put(off, entry{e.sum, uncertain})
	}
}

// markAbsent records that the block at off was written with checksums off. Called like put.
func (p *cachedPage) markAbsent(off int64, _ entry) { p.put(off, entry{state: absent}) }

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
				err = s.blockError(at, found)
			}
			return true // count all corrupt blocks
		})
		return err
	})
}

func (s *sums) blockError(off int64, found block.Condition) error {
	what := "has no trusted checksum"
	switch {
	case found == block.Unreadable:
		what = "is unreadable"
	case found.Bad():
		what = "does not match its checksum"
	}
	return fmt.Errorf("%w: the block at %d on disk %s %s", block.ErrCorrupt, off, s.disk.name, what)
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

// maxHeld is the largest number of pages that a non-blocking operation uses.
const maxHeld = 4

// held is the pages that a non-blocking operation has pinned. It may be empty if checksums are off.
type held struct {
	pages [maxHeld]*cachedPage
	n     int
}

// canHold reports whether a non-blocking operation can use the checksums of a range.
func (s *sums) canHold(off, length int64) bool {
	return !s.index.Summing() || off%grid.Grain == 0 && length%grid.Grain == 0 && s.layout.page(off+length-1)-s.layout.page(off) < maxHeld
}

// hold pins the pages of a range without a system call. If it returns false, it has pinned none.
func (s *sums) hold(h *held, off, length int64) bool {
	return !s.on() || s.canHold(off, length) && s.holdFrom(fromMemory, h, off, length)
}

// holdFor is hold for a write that registerQuick has begun.
func (s *sums) holdFor(q *quickWrite) bool {
	return !q.access.summed || s.holdFrom(fromMemory, &q.pages, q.access.off, q.access.length)
}

// holdFrom pins all pages of a range that canHold has accepted, or none.
func (s *sums) holdFrom(source pageSource, h *held, off, length int64) bool {
	for n, last := s.layout.page(off), s.layout.page(off+length-1); n <= last; n++ {
		p, _ := s.cache.pin(source, s, n) // only fromDevice yields errors
		if p == nil {
			h.release()
			return false
		}
		h.pages[h.n] = p
		h.n++
	}
	return true
}

func (h *held) release() {
	for _, p := range h.pages[:h.n] {
		p.owner.cache.unpin(p)
	}
	*h = held{}
}

// readable reports whether a read may return data, which was read at off.
func (h *held) readable(data []byte, off int64) bool {
	for _, p := range h.pages[:h.n] {
		if !p.withSums(data, off, func(at int64, sum uint32) bool { return p.data.get(p.slot(at)).condition(sum).Readable() }) {
			return false
		}
	}
	return true
}

// anyCondemned reports whether a range has a condemned block.
func (h *held) anyCondemned(off, end int64) (found bool) {
	for _, p := range h.pages[:h.n] {
		p.entries(off, end, func(_ int64, e entry) { found = found || e.condemned() })
	}
	return found
}

// wrote updates the checksums after a write that succeeded or that may have changed any block.
func (h *held) wrote(w *block.IO, succeeded bool) {
	for _, p := range h.pages[:h.n] {
		switch {
		case !succeeded:
			p.entries(w.Offset, w.Offset+w.Length, p.markUncertain)
		case p.owner.on():
			p.record(w.Data, w.Offset)
		default:
			p.entries(w.Offset, w.Offset+w.Length, p.markAbsent)
		}
	}
}
