package image

import (
	"hash/crc32"

	"github.com/gabion-storage/gabion/server/block"
)

// The layout of head.sum; CHECKSUMS.md has the table.
const (
	sumFile     = "head.sum"
	sumsPerPage = 896
	sumsAt      = 64
	statesAt    = sumsAt + 4*sumsPerPage
	pageSpan    = sumsPerPage * grain // bytes of data that a page covers
	pagedBits   = 32                  // width of slot.paged
	// maxExtentPages is the number of pages of the largest extent.
	maxExtentPages = (block.MaxExtentSize + pageSpan - 1) / pageSpan
)

var (
	sumMagic = [8]byte{'G', 'A', 'B', 'I', 'O', 'N', 'C', 'S'}
	zerosCRC = crc32.Checksum(make([]byte, grain), castagnoli)
)

// blockSum returns the checksum of the block at the start of p. It is 0 for zeros.
func blockSum(p []byte) uint32 {
	return crc32.Update(crc32.Checksum(p[grain-4:grain], castagnoli), castagnoli, p[:grain-4]) ^ zerosCRC
}

// sumState says what a stored checksum is worth.
type sumState uint8

const (
	trusted        sumState = iota
	doubted                 // a crash or a failed write may have outdated it
	absent                  // the data was written without checksums
	interrupted             // a crash left none
	destroyed               // its page was damaged
	condemned               // no replica had the content with this checksum
	condemnedBlind          // likewise, but the checksum is unknown
	sumStates
)

// entry is the checksum of one block. The zero value describes a block of zeros.
type entry struct {
	sum   uint32
	state sumState
}

func (e entry) condemned() bool { return e.state >= condemned }

// condition judges a block whose content has the given checksum.
func (e entry) condition(sum uint32) block.Condition {
	switch matches := sum == e.sum; {
	case matches && (e.state == trusted || e.state == condemned):
		return block.Good
	case e.state == trusted:
		return block.Corrupt
	case e.state == absent:
		return block.Unchecked
	case matches && e.state == doubted:
		return block.Plausible
	case e.state == doubted || e.state == interrupted:
		return block.Suspect
	case e.state == destroyed:
		return block.Uncovered
	}
	return block.Condemned
}

// sumPage is a page of head.sum, in its stored form.
type sumPage [pageSize]byte

func (p *sumPage) get(n int) entry {
	return entry{sum: le.Uint32(p[sumsAt+4*n:]), state: sumState(p[statesAt+n/2] >> (n % 2 * 4) & 0xf)}
}

func (p *sumPage) set(n int, e entry) {
	le.PutUint32(p[sumsAt+4*n:], e.sum)
	shift := n % 2 * 4
	p[statesAt+n/2] = p[statesAt+n/2]&^(0xf<<shift) | byte(e.state)<<shift
}

// reset gives all blocks one state, and the checksum of zeros.
func (p *sumPage) reset(state sumState) {
	clear(p[:statesAt])
	for n := statesAt; n < pageSize; n++ {
		p[n] = byte(state) * 0x11
	}
}

// seal completes the header, so that the page can be written.
func (p *sumPage) seal(number int64) {
	copy(p[4:], sumMagic[:])
	le.PutUint64(p[12:], uint64(number))
	le.PutUint32(p[:], crc32.Checksum(p[4:], castagnoli))
}

// valid reports whether p is an intact page with this number.
func (p *sumPage) valid(number int64) bool {
	if [8]byte(p[4:12]) != sumMagic || le.Uint64(p[12:]) != uint64(number) ||
		le.Uint32(p[:]) != crc32.Checksum(p[4:], castagnoli) {
		return false
	}
	const ones = 0x1111111111111111
	for n := statesAt; n < pageSize; n += 8 {
		// Adding 8-sumStates sets the top bit of every unknown state that lacks it.
		if states := le.Uint64(p[n:]); (states|(states+ones*uint64(8-sumStates)))&(8*ones) != 0 {
			return false
		}
	}
	return true
}

// sumLayout maps offsets in a volume to the pages of head.sum.
type sumLayout struct {
	block.Geometry
	perExtent int64 // pages
	perBit    int64 // pages that one bit of slot.paged covers
}

func newSumLayout(g block.Geometry) sumLayout {
	pages := (g.ExtentSize + pageSpan - 1) / pageSpan
	return sumLayout{Geometry: g, perExtent: pages, perBit: (pages + pagedBits - 1) / pagedBits}
}

// page returns the number of the page that covers off.
func (l sumLayout) page(off int64) int64 {
	return off/l.ExtentSize*l.perExtent + off%l.ExtentSize/pageSpan
}

// first returns the number of an extent's first page.
func (l sumLayout) first(e block.ExtentIndex) int64 { return int64(e) * l.perExtent }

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
