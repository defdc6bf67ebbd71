package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file changes the checksums in a pinned page. The caller must have an access in flight that
// covers the blocks.

// put replaces the entry of the block at off. Called with the cache's lock held.
func (p *cachedPage) put(off int64, e entry) {
	c, n := p.owner.cache, p.slot(off)
	before := p.data.get(n)
	if e.state == trusted && (before.condemned() || p.isNoticed(n)) {
		p.noticed[n/64] &^= 1 << (n % 64)
		c.totals.repaired++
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
			p.owner.cache.setDirty(p, true) // as in noteData
		}
		return true
	})
}

// update replaces the entries in a range of whole blocks by those of next, where that returns true.
// next must not block.
func (p *cachedPage) update(off, end int64, next func(at int64) (entry, bool)) {
	p.entries(off, end, func(at int64, _ entry) {
		if e, ok := next(at); ok {
			p.put(at, e)
		}
	})
}

// setAll gives one entry to a range of whole blocks.
func (p *cachedPage) setAll(off, end int64, e entry) {
	p.entries(off, end, func(at int64, _ entry) { p.put(at, e) })
}

// markUncertain records that a range of whole blocks may have changed. A block that is known to be bad
// stays so.
func (p *cachedPage) markUncertain(off, end int64) {
	p.entries(off, end, func(at int64, e entry) {
		if e.state == trusted && !p.isNoticed(p.slot(at)) {
			p.put(at, entry{e.sum, uncertain})
		}
	})
}

// markAbsent records that a range of whole blocks was written with checksums off.
func (p *cachedPage) markAbsent(off, end int64) { p.setAll(off, end, entry{state: absent}) }

// noteData makes a page that a write has left unchanged count as changed, because data can have the
// checksum of zeros.
func (p *cachedPage) noteData() {
	if p.owner.unchanged(p.number) {
		p.locked(func() { p.owner.cache.setDirty(p, true) })
	}
}

// judge carries out the leading verdicts that concern the page, and returns the others. It reports
// whether it has vouched for a condemned block.
func (p *cachedPage) judge(verdicts []block.Verdict) (rest []block.Verdict, healed bool) {
	states := [...]sumState{block.Vouch: trusted, block.Condemn: condemned, block.CondemnBlind: condemnedBlind}
	p.locked(func() {
		for ; len(verdicts) > 0 && verdicts[0].Offset < p.end; verdicts = verdicts[1:] {
			v := verdicts[0]
			healed = healed || v.Kind == block.Vouch && p.data.get(p.slot(v.Offset)).condemned()
			p.put(v.Offset, entry{v.Sum, states[v.Kind]})
		}
	})
	return verdicts, healed
}
