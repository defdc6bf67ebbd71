package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// ReadBlocks fills p with the whole blocks at off, which must lie within present extents, and
// describes each in found, without a hash. It classifies them as a server would after opening the
// image. A block that the device cannot read is Unreadable, and zeros in p.
func (i *OfflineImage) ReadBlocks(p []byte, off int64, found []block.Inspected) {
	i.content.read(chain.Blocks{Off: off, Data: p, Found: found[:len(p)/grid.Grain]})
}

// offlineFiles is the content of a plain image on an OfflineDisk.
type offlineFiles struct{ image *OfflineImage }

func (f offlineFiles) read(b chain.Blocks) {
	f.image.readUnchecked(b)
	for n := range b.Found {
		f.image.entry(b.Off + int64(n)*grid.Grain).Describe(&b.Found[n])
	}
}

func (f offlineFiles) isHole(r grid.Range) bool {
	return f.image.lacksData(r.Off, r.Len()) && f.image.expectsZeros(r.Off, r.Len())
}

func (f offlineFiles) close() { device.CloseAll(f.image.img, f.image.sum) }

// readUnchecked reads head.img. Any error makes only the blocks Unreadable at which it recurs.
func (i *OfflineImage) readUnchecked(b chain.Blocks) {
	_, failed := i.img.ReadAt(b.Data, b.Off)
	for r := range b.Range().Split(grid.Grain) {
		data, found := b.At(r.Off)
		if failed != nil {
			if _, err := i.img.ReadAt(data, r.Off); err != nil {
				b.Part(r).Clear(block.Unreadable)
				continue
			}
		}
		*found = block.Inspected{Condition: block.Unchecked, Sum: sums.BlockSum(data)}
	}
}

// IsHole reports whether a range of whole blocks has no data, and its checksums expect none.
func (i *OfflineImage) IsHole(off, length int64) bool {
	return i.content.isHole(grid.WholeBlocks(off, length))
}

func (i *OfflineImage) lacksData(off, length int64) bool {
	hole, _ := datafile.IsHole(i.img, off, length) // after an error, the read decides
	return hole
}

func (i *OfflineImage) expectsZeros(off, length int64) bool {
	for at := off; at < off+length; at += grid.Grain {
		if i.entry(at).Condition(0).Bad() {
			return false
		}
	}
	return true
}

// entry returns the checksum of the block at off.
func (i *OfflineImage) entry(off int64) sums.Entry {
	l := i.layout
	if number := l.Page(off); number != i.pageNumber {
		i.pageNumber = number
		i.loadPage(number)
	}
	return i.page.Get(int(off % l.ExtentSize % index.PageSpan / grid.Grain))
}

// loadPage is the counterpart of the loading in packages index and sums.
func (i *OfflineImage) loadPage(number int64) {
	l := i.layout
	s := i.index.Record(l.ExtentOf(number))
	if s.Paged&l.Bit(number) != 0 {
		if i.sum == nil || device.ReadUpTo(i.sum, i.page[:], number*index.PageSize) != nil {
			clear(i.page[:])
		}
		lost := sums.Destroyed
		if s.Stale&l.PageRegions(number) != 0 {
			lost = sums.Interrupted
		}
		i.page.Salvage(number, lost)
	} else {
		i.page.Reset(sums.BlankState(s.Legacy()))
	}
	if regions := s.Stale & s.Behind; regions != 0 {
		i.page.Distrust(l, number, regions, i.witnesses())
	}
}
