package image

import (
	"github.com/gabion-storage/gabion/internal/base/sumpage"
	"github.com/gabion-storage/gabion/server/block"
)

// The index knows the pages of head.sum as far as its records describe them.
const (
	pageSpan  = sumpage.Span // bytes of data that a page covers
	pagedBits = 32           // width of slot.paged
	// maxExtentPages is the number of pages of the largest extent.
	maxExtentPages = (block.MaxExtentSize + pageSpan - 1) / pageSpan
)

// sumLayout maps offsets in a volume to the pages of head.sum.
type sumLayout struct {
	block.Geometry
	perExtent int64 // pages
	perBit    int64 // pages that one bit of slot.paged covers
}

// newSumLayout returns the layout for a size of extents.
func newSumLayout(g block.Geometry) sumLayout {
	pages := sumpage.PerExtent(g.ExtentSize)
	return sumLayout{Geometry: g, perExtent: pages, perBit: (pages + pagedBits - 1) / pagedBits}
}

// page returns the number of the page that covers off.
func (l sumLayout) page(off int64) int64 {
	return off/l.ExtentSize*l.perExtent + off%l.ExtentSize/pageSpan
}

// first returns the number of an extent's first page.
func (l sumLayout) first(e block.ExtentIndex) int64 { return int64(e) * l.perExtent }

// extentOf returns the extent that a page belongs to.
func (l sumLayout) extentOf(page int64) block.ExtentIndex {
	return block.ExtentIndex(page / l.perExtent)
}

// span returns the range of the volume that a page covers.
func (l sumLayout) span(page int64) (start, end int64) {
	base := page / l.perExtent * l.ExtentSize
	start = base + page%l.perExtent*pageSpan
	return start, min(start+pageSpan, base+l.ExtentSize)
}

// regions returns the regions of its extent that a page overlaps.
func (l sumLayout) regions(page int64) uint64 {
	start, end := l.span(page)
	return l.Regions(l.extentOf(page), start, end-start)
}

// bit returns a page's bit of slot.paged.
func (l sumLayout) bit(page int64) uint32 { return 1 << (page % l.perExtent / l.perBit) }
