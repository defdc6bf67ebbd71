package index

import (
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// This file keeps the image's trace; see "A killed process" in CHECKSUMS.md.

// Remains returns what a killed process has left of the image, or nil. It must be called before the
// header changes. An image that was never sealed may only have taken the name of another.
func (x *Index) Remains() *device.Remains {
	if !x.Headers.header.Sealed() {
		return nil
	}
	return x.Coverage.trace.Predecessor(x.file.name, x.Headers.header.Counter)
}

// NoteFiles records the stamp of the image's files. It must precede Remains.
func (c *Coverage) NoteFiles(stamp uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.trace.NoteFiles(stamp)
}

// noteHeader records the counter of a header that was written.
func (c *Coverage) noteHeader(counter uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.trace.NoteHeader(counter)
}

// AdoptRemains takes over which pages a killed process had stored. It returns the uncertain pages of
// the extents in which that process itself had none.
func (c *Coverage) AdoptRemains(r *device.Remains) (known []int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range slices.Sorted(maps.Keys(c.uncertain)) {
		if more, uncertain := r.Extent(e); !uncertain {
			legacy, stored := c.coverageOf(e)
			c.setCoverage(e, legacy, stored|more)
			known = append(known, c.uncertainPages(e)...)
		}
	}
	return known
}

// StartTrace replaces the image's remains by its trace. It must precede the first access.
func (x *Index) StartTrace() {
	counter, stale := x.Headers.Current().Counter, x.hasStale()
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := range x.Coverage.uncertain {
		x.Coverage.traceExtent(e)
	}
	if x.Coverage.trace.Start(x.file.name, counter); stale {
		x.Coverage.trace.Publish()
	}
	x.disk.DropRemains(func(image string) bool { return image == x.file.name })
}

// EndTrace must precede the discarding of the dirty pages at a close. It leaves the trace to the next
// open if stale bits are left, which that would take for a crash.
func (c *Coverage) EndTrace(dirty []int64) {
	stale := c.hasStale()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, page := range dirty {
		c.trace.NoteExtent(c.layout.ExtentOf(page), 0, true)
	}
	c.trace.End(stale)
}

// TracePage records that a slot has the current content of a page. It takes no lock.
func (c *Coverage) TracePage(s *device.Slot, page int64) { c.trace.KeepPage(s, page) }

// traceExtent must follow each change of an extent's stored or uncertain pages. Called with mu held.
func (c *Coverage) traceExtent(e block.ExtentIndex) {
	_, stored := c.coverageOf(e)
	c.trace.NoteExtent(e, stored, c.uncertain[e] != nil)
}
