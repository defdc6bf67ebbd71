package sums

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// This file compares and updates the checksums in cached pages. A page must be pinned for that.

// sumBatch is the number of checksums that are computed between two acquisitions of the cache's
// lock.
const sumBatch = 32

// slot returns the position in the page of the block at off.
func (p *Page) slot(off int64) int { return int((off - p.start) / grid.Grain) }

// clip returns the part of a range that the page covers.
func (p *Page) clip(off, end int64) (from, to int64) { return max(off, p.start), min(end, p.end) }

// locked calls f with the cache's lock held.
func (p *Page) locked(f func()) {
	c := p.owner.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

// withSums calls f, under the lock, with the checksum of each block of data that the page covers.
// data starts at off and consists of whole blocks. It stops when f returns false.
func (p *Page) withSums(data []byte, off int64, f func(at int64, sum uint32) bool) bool {
	var sums [sumBatch]uint32
	ok := true
	for at, end := p.clip(off, off+int64(len(data))); ok && at < end; at += sumBatch * grid.Grain {
		batch := sums[:min(sumBatch, (end-at)/grid.Grain)]
		for n := range batch {
			batch[n] = BlockSum(data[at-off+int64(n)*grid.Grain:])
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
func (p *Page) classify(off int64, sum uint32) block.Condition {
	n := p.slot(off)
	found := p.data.Get(n).Condition(sum)
	if found == block.Corrupt && !p.isNoticed(n) {
		p.noticed[n/64] |= 1 << (n % 64)
		p.owner.cache.countCorrupt(corruption{off, p.data.Get(n).Sum, sum})
	}
	return found
}

func (p *Page) isNoticed(n int) bool { return p.noticed[n/64]>>(n%64)&1 != 0 }

// Entries calls f, under the lock, with the page's entries in a range of whole blocks.
func (p *Page) Entries(off, end int64, f func(at int64, e Entry)) {
	p.locked(func() {
		for at, to := p.clip(off, end); at < to; at += grid.Grain {
			f(at, p.data.Get(p.slot(at)))
		}
	})
}

// Each visits the pages of a range in order, and may block. If sparse is set, it skips pages that
// are known to describe only zeros.
func (s *Sums) Each(off, end int64, sparse bool, visit func(*Page) error) error {
	for n, last := s.Layout.Page(off), s.Layout.Page(end-1); n <= last; n++ {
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

// Entries is an Each that calls Page.Entries.
func (s *Sums) Entries(off, end int64, sparse bool, visit func(at int64, e Entry)) error {
	return s.Each(off, end, sparse, func(p *Page) error {
		p.Entries(off, end, visit)
		return nil
	})
}

// pristine reports whether a page has never changed since its extent was allocated. It looks at the
// cache first, because a page leaves it only after its origin is up to date.
func (s *Sums) pristine(number int64) bool {
	return !s.isCached(number) && s.coverage.Origin(number) == index.Origin{}
}

// Verify returns ErrCorrupt unless a read may return all of data, whole blocks from off.
func (s *Sums) Verify(data []byte, off int64) error {
	return s.Each(off, off+int64(len(data)), false, func(p *Page) (err error) {
		p.withSums(data, off, func(at int64, sum uint32) bool {
			if found := p.classify(at, sum); !found.Readable() && err == nil {
				err = BlockError(s.disk, at, found)
			}
			return true // count all corrupt blocks
		})
		return err
	})
}

// BlockError returns the ErrCorrupt for a block that a read must not return.
func BlockError(d *device.Device, off int64, found block.Condition) error {
	what := "has no trusted checksum"
	switch {
	case found == block.Unreadable:
		what = "is unreadable"
	case found.Bad():
		what = "does not match its checksum"
	}
	return fmt.Errorf("%w: the block at %d on disk %s %s", block.ErrCorrupt, off, d.Name, what)
}

// HoleEnd returns how far, up to end, the blocks of a hole at off all have a condition that accept
// takes, or all have one that it rejects. right tells which.
func (s *Sums) HoleEnd(off, end int64, accept func(block.Condition) bool) (next int64, right bool, err error) {
	if !s.On() {
		return end, true, nil
	}
	return s.StoredHoleEnd(off, end, accept)
}

// StoredHoleEnd is HoleEnd whatever the checksum mode.
func (s *Sums) StoredHoleEnd(off, end int64, accept func(block.Condition) bool) (next int64, right bool, err error) {
	next, right = end, true
	for at := grid.Down(off); at < next && err == nil; {
		_, stop := s.Layout.Span(s.Layout.Page(at))
		stop = min(stop, grid.Up(end))
		err = s.Entries(at, stop, true, func(at int64, e Entry) {
			switch ok := accept(e.Condition(0)); {
			case at == grid.Down(off):
				right = ok
			case ok != right:
				next = min(next, at)
			}
		})
		if at = stop; !right { // the next page may be one that each skips
			next = min(next, stop)
		}
	}
	return next, right, err
}

// StepEnd returns how far, up to end, HoleEnd gets from off by loading one page.
func (s *Sums) StepEnd(off, end int64) int64 {
	for n, last := s.Layout.Page(off), s.Layout.Page(end-1); s.On() && n < last; n++ {
		if !s.pristine(n) && !s.isCached(n) {
			_, stop := s.Layout.Span(n)
			return stop
		}
	}
	return end
}

// CondemnedIn lists the page's condemned blocks in a range.
func (p *Page) CondemnedIn(off, end int64) (blocks []int64) {
	p.Entries(off, end, func(at int64, e Entry) {
		if e.Condemned() {
			blocks = append(blocks, at)
		}
	})
	return blocks
}

// Readable reports whether a read may return the page's part of data, which was read at off.
func (p *Page) Readable(data []byte, off int64) bool {
	return p.withSums(data, off, func(at int64, sum uint32) bool { return p.data.Get(p.slot(at)).Condition(sum).Readable() })
}

// ChangedRange returns the range that the page covers, unless it is unchanged.
func (p *Page) ChangedRange() (r grid.Range, changed bool) {
	return grid.Range{Off: p.start, End: p.end}, !p.owner.Unchanged(p.number)
}

// ConditionOf classifies one block, and counts it if it is corrupt.
func (s *Sums) ConditionOf(content []byte, off int64) (found block.Condition, err error) {
	err = s.Each(off, off+grid.Grain, false, func(p *Page) error {
		p.withSums(content, off, func(at int64, sum uint32) bool {
			found = p.classify(at, sum)
			return true
		})
		return nil
	})
	return found, err
}

// Inspect completes the descriptions of the blocks from off on, and counts the corrupt ones.
func (s *Sums) Inspect(off int64, found []block.Inspected) error {
	// The zero value of Inspected is right for zeros in a page that describes only zeros.
	sparse := !slices.ContainsFunc(found, func(b block.Inspected) bool { return b != block.Inspected{} })
	end := off + int64(len(found))*grid.Grain
	return s.Each(off, end, sparse, func(p *Page) error {
		p.Entries(off, end, func(at int64, e Entry) {
			b := &found[(at-off)/grid.Grain]
			if e.Describe(b); b.Condition == block.Corrupt {
				p.classify(at, b.Sum) // counts it
			}
		})
		return nil
	})
}

// CondemnedIn returns the blocks of a range that head.sum records as lost.
func (s *Sums) CondemnedIn(r grid.Range) (set grid.Ranges, err error) {
	if !s.coverage.MayHaveSums() {
		return nil, nil
	}
	err = s.Entries(r.Off, r.End, true, func(off int64, e Entry) {
		if e.Condemned() {
			set.Add(grid.WholeBlocks(off, grid.Grain))
		}
	})
	return set, err
}

// The following methods change the checksums. The caller must have an access in flight that covers
// the blocks.

// put replaces the entry of the block at off. Called with the cache's lock held.
func (p *Page) put(off int64, e Entry) {
	c, n := p.owner.cache, p.slot(off)
	before := p.data.Get(n)
	if e.State == Trusted && (before.Condemned() || p.isNoticed(n)) {
		p.noticed[n/64] &^= 1 << (n % 64)
		c.totals.RepairedBlocks++
	}
	if e != before {
		p.data.Set(n, e)
		if !p.dirty {
			c.setDirty(p, true)
		}
	}
}

// Record stores the checksums of data that was written at off.
func (p *Page) Record(data []byte, off int64) {
	p.withSums(data, off, func(at int64, sum uint32) bool {
		if p.put(at, Entry{Sum: sum}); sum == 0 && !grid.AllZeros(data[at-off:][:grid.Grain]) {
			p.owner.cache.setDirty(p, true) // as in noteData
		}
		return true
	})
}

// Update replaces the entries in a range of whole blocks by those of next, where that returns true.
// next must not block.
func (p *Page) Update(off, end int64, next func(at int64) (Entry, bool)) {
	p.Entries(off, end, func(at int64, _ Entry) {
		if e, ok := next(at); ok {
			p.put(at, e)
		}
	})
}

// SetAll gives one entry to a range of whole blocks.
func (p *Page) SetAll(off, end int64, e Entry) {
	p.Entries(off, end, func(at int64, _ Entry) { p.put(at, e) })
}

// MarkUncertain records that a range of whole blocks may have changed. A block that is known to be
// bad stays so.
func (p *Page) MarkUncertain(off, end int64) {
	p.Entries(off, end, func(at int64, e Entry) {
		if e.State == Trusted && !p.isNoticed(p.slot(at)) {
			p.put(at, Entry{e.Sum, Uncertain})
		}
	})
}

// MarkAbsent records that a range of whole blocks was written with checksums off.
func (p *Page) MarkAbsent(off, end int64) { p.SetAll(off, end, Entry{State: Absent}) }

// NoteData makes a page that a write has left unchanged count as changed, because data can have the
// checksum of zeros.
func (p *Page) NoteData() {
	if p.owner.Unchanged(p.number) {
		p.locked(func() { p.owner.cache.setDirty(p, true) })
	}
}

// Judge carries out the leading verdicts that concern the page, and returns the others. It reports
// whether it has vouched for a condemned block.
func (p *Page) Judge(verdicts []block.Verdict) (rest []block.Verdict, healed bool) {
	states := [...]State{block.Vouch: Trusted, block.Condemn: condemned, block.CondemnBlind: CondemnedBlind}
	p.locked(func() {
		for ; len(verdicts) > 0 && verdicts[0].Offset < p.end; verdicts = verdicts[1:] {
			v := verdicts[0]
			healed = healed || v.Kind == block.Vouch && p.data.Get(p.slot(v.Offset)).Condemned()
			p.put(v.Offset, Entry{v.Sum, states[v.Kind]})
		}
	})
	return verdicts, healed
}
