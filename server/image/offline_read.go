package image

import (
	"errors"
	"io"

	"github.com/gabion-storage/gabion/server/block"
)

// ReadBlocks fills p with the whole blocks at off, which must lie within present extents, and
// describes each in found, without a hash. It classifies them as a server would after opening the
// image. A block that the device cannot read is Unreadable, and zeros in p.
func (i *OfflineImage) ReadBlocks(p []byte, off int64, found []block.Inspected) {
	_, failed := i.img.ReadAt(p, off)
	for n := range found[:len(p)/grain] {
		data, at := p[n*grain:][:grain], off+int64(n)*grain
		e, b := i.entry(at), block.Inspected{Condition: block.Unreadable}
		var err error
		if failed != nil {
			_, err = i.img.ReadAt(data, at)
		}
		if err != nil {
			clear(data)
		} else {
			b.Sum = blockSum(data)
			b.Condition = e.condition(b.Sum)
		}
		if b.Condition.Bad() && (e.state == trusted || e.state == condemned) {
			b.Expected, b.Expects = e.sum, true
		}
		found[n] = b
	}
}

// IsHole reports whether a range of whole blocks has no data, and its checksums expect none.
func (i *OfflineImage) IsHole(off, length int64) bool {
	if at, err := i.img.SeekData(off); !errors.Is(err, io.EOF) && (err != nil || at < off+length) {
		return false
	}
	for at := off; at < off+length; at += grain {
		if i.entry(at).condition(0).Bad() {
			return false
		}
	}
	return true
}

// entry returns the checksum of the block at off.
func (i *OfflineImage) entry(off int64) entry {
	l := i.index.layout
	if number := l.page(off); number != i.pageNumber {
		i.pageNumber = number
		i.loadPage(number)
	}
	return i.page.get(int(off % l.ExtentSize % pageSpan / grain))
}

// loadPage is the counterpart of index.adoptSums and sums.read.
func (i *OfflineImage) loadPage(number int64) {
	l := i.index.layout
	s, _ := i.record(l.extentOf(number))
	switch {
	case s.paged&l.bit(number) != 0:
		if i.sum == nil || readUpTo(i.sum, i.page[:], number*pageSize) != nil {
			clear(i.page[:])
		}
		lost := destroyed
		if s.stale&l.regions(number) != 0 {
			lost = interrupted
		}
		i.page.salvage(number, lost)
	case s.legacy():
		i.page.reset(absent)
	default:
		i.page.reset(trusted)
	}
	start, end := l.span(number)
	for at := start; at < end; at += grain {
		n := int((at - start) / grain)
		if e := i.page.get(n); e.state == trusted && s.stale&s.behind&l.Regions(s.extent, at, grain) != 0 {
			i.page.set(n, entry{e.sum, uncertain})
		}
	}
}
