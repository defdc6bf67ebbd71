package sums

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file changes the checksums in a pinned page. The caller must have an access in flight that
// covers the blocks.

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
