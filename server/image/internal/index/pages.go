package index

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/sumpage"
)

// The index knows the pages of head.sum as far as its records describe them.
const (
	PageSpan  = sumpage.Span // bytes of data that a page covers
	pagedBits = 32           // width of Slot.Paged
	// maxExtentPages is the number of pages of the largest extent.
	maxExtentPages = (block.MaxExtentSize + PageSpan - 1) / PageSpan
)

// PageLayout maps offsets in a volume to the pages of head.sum.
type PageLayout struct {
	block.Geometry
	PerExtent int64 // pages
	PerBit    int64 // pages that one bit of Slot.Paged covers
}

// NewPageLayout returns the layout for a size of extents.
func NewPageLayout(g block.Geometry) PageLayout {
	pages := sumpage.PerExtent(g.ExtentSize)
	return PageLayout{Geometry: g, PerExtent: pages, PerBit: (pages + pagedBits - 1) / pagedBits}
}

// Page returns the number of the page that covers off.
func (l PageLayout) Page(off int64) int64 {
	return off/l.ExtentSize*l.PerExtent + off%l.ExtentSize/PageSpan
}

// First returns the number of an extent's first page.
func (l PageLayout) First(e block.ExtentIndex) int64 { return int64(e) * l.PerExtent }

// ExtentOf returns the extent that a page belongs to.
func (l PageLayout) ExtentOf(page int64) block.ExtentIndex {
	return block.ExtentIndex(page / l.PerExtent)
}

// Span returns the range of the volume that a page covers.
func (l PageLayout) Span(page int64) (start, end int64) {
	base := page / l.PerExtent * l.ExtentSize
	start = base + page%l.PerExtent*PageSpan
	return start, min(start+PageSpan, base+l.ExtentSize)
}

// PageRegions returns the regions of its extent that a page overlaps.
func (l PageLayout) PageRegions(page int64) uint64 {
	start, end := l.Span(page)
	return l.Regions(l.ExtentOf(page), start, end-start)
}

// Bit returns a page's bit of Slot.Paged.
func (l PageLayout) Bit(page int64) uint32 { return 1 << (page % l.PerExtent / l.PerBit) }
