package index

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Coverage knows which checksums of an image exist, and which a crash has made uncertain.
type Coverage struct {
	*table
	layout  PageLayout
	keeper  Keeper      // set by Register
	summing atomic.Bool // writes keep head.sum up to date; changed under mu

	// Guarded by mu.
	mayHaveSums bool // as in the header
	uncertain   map[block.ExtentIndex]*uncertainty
	trace       *device.Trace // constant; valid only in a plain image
	witnesses   Witnesses     // for the pages that were uncertain at the open, or nil
	dropped     uint64        // dirty pages that the cache could not store
}

// groupCoverage describes the checksums of an index group. Unlike the records, it stays in memory.
// Guarded by the table's mu.
type groupCoverage struct {
	legacy uint64               // extents with data that was written without checksums
	stored [slotsPerPage]uint32 // Slot.Paged, including the pages that are not synced yet
}

// uncertainty lists the stored pages of an extent that may be outdated or torn. Guarded by
// the table's mu.
type uncertainty struct {
	regions uint64 // in which data may have changed
	pages   [(maxExtentPages + 63) / 64]uint64
}

func (d *uncertainty) has(page int64) bool { return d.pages[page/64]>>(page%64)&1 != 0 }

// coverageOf returns an extent's part of the coverage. Called with mu held.
func (c *Coverage) coverageOf(e block.ExtentIndex) (legacy bool, stored uint32) {
	g := c.group(e)
	if g == nil || g.coverage == nil {
		return false, 0
	}
	return g.coverage.legacy>>(e%slotsPerPage)&1 != 0, g.coverage.stored[e%slotsPerPage]
}

// MayHaveSums reports whether checksums were ever on.
func (c *Coverage) MayHaveSums() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mayHaveSums
}

// setCoverage is called with mu held, or before the index is in use.
func (c *Coverage) setCoverage(e block.ExtentIndex, legacy bool, stored uint32) {
	g, n := c.group(e), e%slotsPerPage
	if g.coverage == nil {
		if !legacy && stored == 0 {
			return
		}
		g.coverage = new(groupCoverage)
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
func (c *Coverage) adoptSums(r *record) {
	c.setCoverage(r.Extent, r.Legacy(), r.Paged)
	if r.Stale == 0 {
		return
	}
	if r.Stale&r.Behind != 0 {
		r.Flags |= Suspect
	}
	for n := range c.layout.PerExtent {
		if page := c.layout.First(r.Extent) + n; c.layout.PageRegions(page)&r.Stale != 0 {
			c.addUncertain(r, page)
		}
	}
}

// addUncertain is called with mu held, or before the index is in use.
func (c *Coverage) addUncertain(r *record, page int64) {
	u := c.uncertain[r.Extent]
	if u == nil {
		if c.uncertain == nil {
			c.uncertain = map[block.ExtentIndex]*uncertainty{}
		}
		u = new(uncertainty)
		c.uncertain[r.Extent] = u
	}
	page %= c.layout.PerExtent
	u.regions |= r.Stale & r.Behind
	u.pages[page/64] |= 1 << (page % 64)
}

// MarkPageUncertain records that the changes to a cached page are about to be lost.
func (c *Coverage) MarkPageUncertain(page int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.witnesses = nil
	c.dropped++
	c.keeper.WithdrawTrust()
	if r := c.record(c.layout.ExtentOf(page)); r != nil {
		c.addUncertain(r, page)
		c.traceExtent(r.Extent)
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
func (c *Coverage) Origin(page int64) (o Origin) {
	e := c.layout.ExtentOf(page)
	c.mu.Lock()
	defer c.mu.Unlock()
	legacy, stored := c.coverageOf(e)
	o.Stored, o.Legacy = stored&c.layout.Bit(page) != 0, legacy
	if u := c.uncertain[e]; u != nil && u.has(page%c.layout.PerExtent) {
		o.Uncertain, o.Regions, o.Witnesses = true, u.regions, c.witnesses
	}
	return o
}

// MarkStored records that the file has a page's current content.
func (c *Coverage) MarkStored(page int64) { c.markCurrent(page, c.layout.Bit(page)) }

// MarkCurrent records that a page is not uncertain, whether it is stored or not.
func (c *Coverage) MarkCurrent(page int64) { c.markCurrent(page, 0) }

func (c *Coverage) markCurrent(page int64, bit uint32) {
	e := c.layout.ExtentOf(page)
	c.mu.Lock()
	defer c.mu.Unlock()
	legacy, stored := c.coverageOf(e)
	c.setCoverage(e, legacy, stored|bit)
	if u := c.uncertain[e]; u != nil {
		page %= c.layout.PerExtent
		if u.pages[page/64] &^= 1 << (page % 64); u.pages == (uncertainty{}).pages {
			delete(c.uncertain, e)
		}
	}
	c.traceExtent(e)
}

// MarkUncovered records that an extent has no pages, and reports whether any were stored.
func (c *Coverage) MarkUncovered(e block.ExtentIndex, legacy bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, stored := c.coverageOf(e)
	c.setCoverage(e, legacy, 0)
	delete(c.uncertain, e)
	c.traceExtent(e)
	return stored != 0
}

// covered reports whether a write without checksums would outdate any. Called with mu held.
func (c *Coverage) covered(r *record) bool {
	legacy, stored := c.coverageOf(r.Extent)
	return !legacy || stored != 0 || r.hasSums()
}

func (s *Slot) hasSums() bool { return s.Flags&Summed != 0 || s.Stale != 0 || s.Paged != 0 }

// uncertainPages lists an extent's pages that are uncertain. Called with mu held.
func (c *Coverage) uncertainPages(e block.ExtentIndex) (pages []int64) {
	u := c.uncertain[e]
	for n := int64(0); u != nil && n < c.layout.PerExtent; n++ {
		if u.has(n) {
			pages = append(pages, c.layout.First(e)+n)
		}
	}
	return pages
}

// someUncertainPages lists the uncertain pages, in order, until it has at least limit.
func (c *Coverage) someUncertainPages(limit int) (pages []int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range slices.Sorted(maps.Keys(c.uncertain)) {
		if pages = append(pages, c.uncertainPages(e)...); len(pages) >= limit {
			break
		}
	}
	return pages
}

// LostPages reports whether any page is uncertain, and how many the cache has dropped.
func (c *Coverage) LostPages() (uncertain bool, dropped uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.uncertain) > 0, c.dropped
}

// UncertainPagesOf lists an extent's pages that are uncertain.
func (c *Coverage) UncertainPagesOf(e block.ExtentIndex) []int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.uncertainPages(e)
}

// PagesOf returns what head.sum has of an extent: whether the pages that are not stored stand for
// absent checksums, the bits of the stored ones, and whether any page is uncertain.
func (c *Coverage) PagesOf(e block.ExtentIndex) (legacy bool, stored uint32, uncertain bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	legacy, stored = c.coverageOf(e)
	return legacy, stored, c.uncertain[e] != nil
}

// Witnesses proves which blocks were not written before a crash.
type Witnesses interface {
	// Unchanged returns such blocks of a range. It may block.
	Unchanged(r grid.Range) grid.Ranges
}

// SetWitnesses sets the witnesses for the pages that were uncertain at the open.
func (c *Coverage) SetWitnesses(w Witnesses) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.witnesses = w
}

// UnlessDroppedSince calls trust, unless the cache has dropped a page since LostPages returned a
// count. The call excludes the keeper's WithdrawTrust, and must not block.
func (c *Coverage) UnlessDroppedSince(dropped uint64, trust func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dropped == dropped {
		trust()
	}
}

// Summing reports whether the writes that begin now keep head.sum up to date.
func (c *Coverage) Summing() bool { return c.summing.Load() }

// SetSumming decides whether the writes that begin later keep head.sum up to date; see
// "Switching on and off" in CHECKSUMS.md.
func (x *Index) SetSumming(on bool) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if on {
		if err := x.Headers.announceSums(); err != nil {
			return fmt.Errorf("enable checksums of volume %s: %w", x.file.name, err)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.Coverage.mayHaveSums = x.Headers.header.MayHaveSums
	x.Coverage.summing.Store(on)
	return nil
}

// KeepSums makes a base maintain head.sum for its snapshots until the next seal, even if its own
// checksums are off. Writes may be running: those without checksums change only blocks that have
// none.
func (x *Index) KeepSums() error {
	if x.Coverage.summing.Load() {
		return nil
	}
	x.moves.Lock() // uncover must have ended
	defer x.moves.Unlock()
	return x.SetSumming(true)
}

// uncover prepares an extent for writes without checksums. It discards those that the extent has,
// unless snapshots share them.
func (x *Index) uncover(e block.ExtentIndex) error {
	if x.Coverage.keeper.HasSnapshots() {
		return x.KeepSums()
	}
	x.moves.Lock()
	defer x.moves.Unlock()
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	x.mu.Lock()
	r := x.record(e)
	recorded := r != nil && r.hasSums()
	x.mu.Unlock()
	if r == nil || x.Coverage.summing.Load() {
		return nil // Begin decides again
	}
	if recorded {
		err := x.rewrite([]block.ExtentIndex{e}, func(s *Slot) { s.Flags, s.Stale, s.Paged = s.Flags&^(Summed|Suspect), 0, 0 })
		if err != nil {
			return err
		}
	}
	return x.storage.DropSums(e)
}
