package image

import (
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has the index's knowledge of which checksums exist, and which a crash has made
// uncertain.

// coverage describes the checksums of an index group. Unlike the records, it stays in memory.
// Guarded by index.mu.
type coverage struct {
	legacy uint64               // extents with data that was written without checksums
	stored [slotsPerPage]uint32 // slot.paged, including the pages that are not synced yet
}

// uncertainty lists the stored pages of an extent that may be outdated or torn. Guarded by
// index.mu.
type uncertainty struct {
	regions uint64 // in which data may have changed
	pages   [(maxExtentPages + 63) / 64]uint64
}

func (d *uncertainty) has(page int64) bool { return d.pages[page/64]>>(page%64)&1 != 0 }

// coverageOf returns an extent's part of the coverage. Called with mu held.
func (x *index) coverageOf(e block.ExtentIndex) (legacy bool, stored uint32) {
	g := x.group(e)
	if g == nil || g.coverage == nil {
		return false, 0
	}
	return g.coverage.legacy>>(e%slotsPerPage)&1 != 0, g.coverage.stored[e%slotsPerPage]
}

// mayHaveSums reports whether checksums were ever on.
func (x *index) mayHaveSums() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.format2
}

// setCoverage is called with mu held, or before the index is in use.
func (x *index) setCoverage(e block.ExtentIndex, legacy bool, stored uint32) {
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

// legacy reports whether the extent's pages that are not stored stand for absent checksums.
func (s *slot) legacy() bool { return s.flags&(written|summed) == written }

// adoptSums takes over the checksums of a present extent when the image is opened. A stale bit then
// means that the previous process crashed.
func (x *index) adoptSums(r *record) {
	x.setCoverage(r.extent, r.legacy(), r.paged)
	if r.stale == 0 {
		return
	}
	if r.stale&r.behind != 0 {
		r.flags |= suspect
	}
	for n := range x.layout.perExtent {
		if page := x.layout.first(r.extent) + n; x.layout.regions(page)&r.stale != 0 {
			x.addUncertain(r, page)
		}
	}
}

// addUncertain is called with mu held, or before the index is in use.
func (x *index) addUncertain(r *record, page int64) {
	d := x.uncertain[r.extent]
	if d == nil {
		if x.uncertain == nil {
			x.uncertain = map[block.ExtentIndex]*uncertainty{}
		}
		d = new(uncertainty)
		x.uncertain[r.extent] = d
	}
	page %= x.layout.perExtent
	d.regions |= r.stale & r.behind
	d.pages[page/64] |= 1 << (page % 64)
}

// markPageUncertain records that the changes to a cached page are about to be lost.
func (x *index) markPageUncertain(page int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.witnesses = nil
	x.dropped++
	x.keeper.withdrawTrust()
	if r := x.record(x.layout.extentOf(page)); r != nil {
		x.addUncertain(r, page)
	}
}

// origin says where the content of a page that is not cached comes from.
type origin struct {
	stored    bool
	legacy    bool // its checksums are absent, if it is not stored
	uncertain bool
	regions   uint64 // whose checksums are uncertain
	witnesses witnesses
}

// origin returns the origin of a page.
func (x *index) origin(page int64) (o origin) {
	e := x.layout.extentOf(page)
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored := x.coverageOf(e)
	o.stored, o.legacy = stored&x.layout.bit(page) != 0, legacy
	if d := x.uncertain[e]; d != nil && d.has(page%x.layout.perExtent) {
		o.uncertain, o.regions, o.witnesses = true, d.regions, x.witnesses
	}
	return o
}

// stored records that the file has a page's current content.
func (x *index) stored(page int64) {
	e := x.layout.extentOf(page)
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored := x.coverageOf(e)
	x.setCoverage(e, legacy, stored|x.layout.bit(page))
	if d := x.uncertain[e]; d != nil {
		page %= x.layout.perExtent
		if d.pages[page/64] &^= 1 << (page % 64); d.pages == (uncertainty{}).pages {
			delete(x.uncertain, e)
		}
	}
}

// uncovered records that an extent has no pages, and reports whether any were stored.
func (x *index) uncovered(e block.ExtentIndex, legacy bool) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	_, stored := x.coverageOf(e)
	x.setCoverage(e, legacy, 0)
	delete(x.uncertain, e)
	return stored != 0
}

// covered reports whether a write without checksums would outdate any. Called with mu held.
func (x *index) covered(r *record) bool {
	legacy, stored := x.coverageOf(r.extent)
	return !legacy || stored != 0 || r.hasSums()
}

func (s *slot) hasSums() bool { return s.flags&summed != 0 || s.stale != 0 || s.paged != 0 }

// uncertainPages lists an extent's pages that are uncertain. Called with mu held.
func (x *index) uncertainPages(e block.ExtentIndex) (pages []int64) {
	d := x.uncertain[e]
	for n := int64(0); d != nil && n < x.layout.perExtent; n++ {
		if d.has(n) {
			pages = append(pages, x.layout.first(e)+n)
		}
	}
	return pages
}

// someUncertainPages lists the uncertain pages, in order, until it has at least limit.
func (x *index) someUncertainPages(limit int) (pages []int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range slices.Sorted(maps.Keys(x.uncertain)) {
		if pages = append(pages, x.uncertainPages(e)...); len(pages) >= limit {
			break
		}
	}
	return pages
}

// lostPages reports whether any page is uncertain, and how many the cache has dropped.
func (x *index) lostPages() (uncertain bool, dropped uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.uncertain) > 0, x.dropped
}

// uncertainPagesOf lists an extent's pages that are uncertain.
func (x *index) uncertainPagesOf(e block.ExtentIndex) []int64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.uncertainPages(e)
}

// pagesOf returns what head.sum has of an extent: whether the pages that are not stored stand for absent
// checksums, the bits of the stored ones, and whether any page is uncertain.
func (x *index) pagesOf(e block.ExtentIndex) (legacy bool, stored uint32, uncertain bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	legacy, stored = x.coverageOf(e)
	return legacy, stored, x.uncertain[e] != nil
}

// witnesses proves which blocks were not written before a crash.
type witnesses interface {
	// unchanged returns such blocks of a range. It may block.
	unchanged(r grid.Range) grid.Ranges
}

// setWitnesses sets the witnesses for the pages that were uncertain at the open.
func (x *index) setWitnesses(w witnesses) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.witnesses = w
}

// unlessDroppedSince calls trust, unless the cache has dropped a page since lostPages returned a count.
// The call excludes the keeper's withdrawTrust, and must not block.
func (x *index) unlessDroppedSince(dropped uint64, trust func()) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.dropped == dropped {
		trust()
	}
}
