package index

import (
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has the index's knowledge of which checksums exist, and which a crash has made
// uncertain.

// coverage describes the checksums of an index group. Unlike the records, it stays in memory.
// Guarded by Index.mu.
type coverage struct {
	legacy uint64               // extents with data that was written without checksums
	stored [slotsPerPage]uint32 // Slot.Paged, including the pages that are not synced yet
}

// uncertainty lists the stored pages of an extent that may be outdated or torn. Guarded by
// Index.mu.
type uncertainty struct {
	regions uint64 // in which data may have changed
	pages   [(maxExtentPages + 63) / 64]uint64
}

func (d *uncertainty) has(page int64) bool { return d.pages[page/64]>>(page%64)&1 != 0 }

// coverageOf returns an extent's part of the coverage. Called with mu held.
func (x *Index) coverageOf(e block.ExtentIndex) (legacy bool, stored uint32) {
	g := x.group(e)
	if g == nil || g.coverage == nil {
		return false, 0
	}
	return g.coverage.legacy>>(e%slotsPerPage)&1 != 0, g.coverage.stored[e%slotsPerPage]
}

// MayHaveSums reports whether checksums were ever on.
func (x *Index) MayHaveSums() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.mayHaveSums
}

// setCoverage is called with mu held, or before the index is in use.
func (x *Index) setCoverage(e block.ExtentIndex, legacy bool, stored uint32) {
	g, n := x.group(e), e%slotsPerPage
	if g.coverage == nil {
		if !legacy && stored == 0 {
			return
		}
		g.coverage = new(coverage)
	}
	g.coverage.stored[n] = stored
	if g.coverage.legacy &^= 1 << n; legacy {
		g.coverage.legacy |= 1 << n
	}
}

// Legacy reports whether the extent's pages that are not stored stand for absent checksums.
func (s *Slot) Legacy() bool { return s.Flags&(Written|Summed) == Written }

// adoptSums takes over the checksums of a present extent when the image is opened. A stale bit then
// means that the previous process crashed.
func (x *Index) adoptSums(r *record) {
	x.setCoverage(r.Extent, r.Legacy(), r.Paged)
	if r.Stale == 0 {
		return
	}
	if r.Stale&r.Behind != 0 {
		r.Flags |= Suspect
	}
	for n := range x.layout.PerExtent {
		if page := x.layout.First(r.Extent) + n; x.layout.PageRegions(page)&r.Stale != 0 {
			x.addUncertain(r, page)
		}
	}
}

// addUncertain is called with mu held, or before the index is in use.
func (x *Index) addUncertain(r *record, page int64) {
	d := x.uncertain[r.Extent]
	if d == nil {
		if x.uncertain == nil {
			x.uncertain = map[block.ExtentIndex]*uncertainty{}
		}
		d = new(uncertainty)
		x.uncertain[r.Extent] = d
	}
	page %= x.layout.PerExtent
	d.regions |= r.Stale & r.Behind
	d.pages[page/64] |= 1 << (page % 64)
}

// MarkPageUncertain records that the changes to a cached page are about to be lost.
func (x *Index) MarkPageUncertain(page int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.witnesses = nil
	x.dropped++
	x.keeper.WithdrawTrust()
	if r := x.record(x.layout.ExtentOf(page)); r != nil {
		x.addUncertain(r, page)
		x.traceExtent(r.Extent)
	}
}

// Origin says where the content of a page that is not cached comes from.
type Origin struct {
	Stored    bool
	Legacy    bool // its checksums are absent, if it is not stored
	Uncertain bool
	Regions   uint64 // whose checksums are uncertain
	Witnesses Witnesses
}

// Origin returns the origin of a page.
func (x *Index) Origin(page int64) (o Origin) {
	e := x.layout.ExtentOf(page)
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored := x.coverageOf(e)
	o.Stored, o.Legacy = stored&x.layout.Bit(page) != 0, legacy
	if d := x.uncertain[e]; d != nil && d.has(page%x.layout.PerExtent) {
		o.Uncertain, o.Regions, o.Witnesses = true, d.regions, x.witnesses
	}
	return o
}

// MarkStored records that the file has a page's current content.
func (x *Index) MarkStored(page int64) { x.markCurrent(page, x.layout.Bit(page)) }

// MarkCurrent records that a page is not uncertain, whether it is stored or not.
func (x *Index) MarkCurrent(page int64) { x.markCurrent(page, 0) }

func (x *Index) markCurrent(page int64, bit uint32) {
	e := x.layout.ExtentOf(page)
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored := x.coverageOf(e)
	x.setCoverage(e, legacy, stored|bit)
	if d := x.uncertain[e]; d != nil {
		page %= x.layout.PerExtent
		if d.pages[page/64] &^= 1 << (page % 64); d.pages == (uncertainty{}).pages {
			delete(x.uncertain, e)
		}
	}
	x.traceExtent(e)
}

// MarkUncovered records that an extent has no pages, and reports whether any were stored.
func (x *Index) MarkUncovered(e block.ExtentIndex, legacy bool) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	_, stored := x.coverageOf(e)
	x.setCoverage(e, legacy, 0)
	delete(x.uncertain, e)
	x.traceExtent(e)
	return stored != 0
}

// covered reports whether a write without checksums would outdate any. Called with mu held.
func (x *Index) covered(r *record) bool {
	legacy, stored := x.coverageOf(r.Extent)
	return !legacy || stored != 0 || r.hasSums()
}

func (s *Slot) hasSums() bool { return s.Flags&Summed != 0 || s.Stale != 0 || s.Paged != 0 }

// uncertainPages lists an extent's pages that are uncertain. Called with mu held.
func (x *Index) uncertainPages(e block.ExtentIndex) (pages []int64) {
	d := x.uncertain[e]
	for n := int64(0); d != nil && n < x.layout.PerExtent; n++ {
		if d.has(n) {
			pages = append(pages, x.layout.First(e)+n)
		}
	}
	return pages
}

// SomeUncertainPages lists the uncertain pages, in order, until it has at least limit.
func (x *Index) SomeUncertainPages(limit int) (pages []int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range slices.Sorted(maps.Keys(x.uncertain)) {
		if pages = append(pages, x.uncertainPages(e)...); len(pages) >= limit {
			break
		}
	}
	return pages
}

// LostPages reports whether any page is uncertain, and how many the cache has dropped.
func (x *Index) LostPages() (uncertain bool, dropped uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.uncertain) > 0, x.dropped
}

// UncertainPagesOf lists an extent's pages that are uncertain.
func (x *Index) UncertainPagesOf(e block.ExtentIndex) []int64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.uncertainPages(e)
}

// PagesOf returns what head.sum has of an extent: whether the pages that are not stored stand for
// absent checksums, the bits of the stored ones, and whether any page is uncertain.
func (x *Index) PagesOf(e block.ExtentIndex) (legacy bool, stored uint32, uncertain bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored = x.coverageOf(e)
	return legacy, stored, x.uncertain[e] != nil
}

// Witnesses proves which blocks were not written before a crash.
type Witnesses interface {
	// Unchanged returns such blocks of a range. It may block.
	Unchanged(r grid.Range) grid.Ranges
}

// SetWitnesses sets the witnesses for the pages that were uncertain at the open.
func (x *Index) SetWitnesses(w Witnesses) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.witnesses = w
}

// UnlessDroppedSince calls trust, unless the cache has dropped a page since LostPages returned a
// count. The call excludes the keeper's WithdrawTrust, and must not block.
func (x *Index) UnlessDroppedSince(dropped uint64, trust func()) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.dropped == dropped {
		trust()
	}
}
