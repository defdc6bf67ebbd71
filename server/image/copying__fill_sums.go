package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// noteSum records the checksum of a block that has its right content.
func (s *filling) noteSum(at int64, content []byte) {
	if s.image.sums.on() || s.image.baseChain() != nil {
		s.sums[at/grid.Grain] = blockSum(content)
	}
}

// summed reports whether the stored checksums describe a range whose data needs no change.
func (s *filling) summed() bool {
	if !s.image.sums.on() {
		return true
	}
	right := true
	err := s.image.sums.each(s.Offset, s.Offset+s.Length, s.onlyZeros(), func(p *cachedPage) error {
		p.entries(s.Offset, s.Offset+s.Length, func(off int64, e entry) {
			at := off - s.Offset
			right = right && (s.Skip.Has(at) || e == entry{sum: s.sums[at/grid.Grain]})
		})
		return nil
	})
	return right && err == nil
}

func (s *filling) onlyZeros() bool {
	return s.missing.Empty() && s.sums == [block.MaxFill / grid.Grain]uint32{}
}

// recordSums updates a page after the fill. The blocks that an Offer leaves missing may have been
// punched out.
func (s *filling) recordSums(p *cachedPage) {
	var unknown block.BlockSet
	if !s.write {
		unknown = s.missing
	}
	p.update(s.Offset, s.Offset+s.Length, func(off int64) (entry, bool) {
		at := off - s.Offset
		return entry{sum: s.sums[at/grid.Grain]}, !s.Skip.Has(at) && !unknown.Has(at)
	})
	for start, end := range unknown.Without(s.Skip).Ranges() {
		p.markUncertain(s.Offset+start, s.Offset+end)
	}
}
