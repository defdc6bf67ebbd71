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
	if !x.header.Sealed() {
		return nil
	}
	return x.trace.Predecessor(x.name, x.header.Counter)
}

// NoteFiles records the stamp of the image's files. It must precede Remains.
func (x *Index) NoteFiles(stamp uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.trace.NoteFiles(stamp)
}

// AdoptRemains takes over which pages a killed process had stored. It returns the uncertain pages of
// the extents in which that process itself had none.
func (x *Index) AdoptRemains(r *device.Remains) (known []int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range slices.Sorted(maps.Keys(x.uncertain)) {
		if more, uncertain := r.Extent(e); !uncertain {
			legacy, stored := x.coverageOf(e)
			x.setCoverage(e, legacy, stored|more)
			known = append(known, x.uncertainPages(e)...)
		}
	}
	return known
}

// StartTrace replaces the image's remains by its trace. It must precede the first access.
func (x *Index) StartTrace() {
	counter, stale := x.Header().Counter, x.hasStale()
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := range x.uncertain {
		x.traceExtent(e)
	}
	if x.trace.Start(x.name, counter); stale {
		x.trace.Publish()
	}
	x.disk.DropRemains(func(image string) bool { return image == x.name })
}

// EndTrace must precede the discarding of the dirty pages at a close. It leaves the trace to the next
// open if stale bits are left, which that would take for a crash.
func (x *Index) EndTrace(dirty []int64) {
	stale := x.hasStale()
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, page := range dirty {
		x.trace.NoteExtent(x.layout.ExtentOf(page), 0, true)
	}
	x.trace.End(stale)
}

func (x *Index) hasStale() bool { return x.some(func(r *record) bool { return r.Stale != 0 }) }

// TracePage records that a slot has the current content of a page. It takes no lock.
func (x *Index) TracePage(s *device.Slot, page int64) { x.trace.KeepPage(s, page) }

// traceExtent must follow each change of an extent's stored or uncertain pages. Called with mu held.
func (x *Index) traceExtent(e block.ExtentIndex) {
	_, stored := x.coverageOf(e)
	x.trace.NoteExtent(e, stored, x.uncertain[e] != nil)
}
