package copying

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// noteSum records the checksum of a block that has its right content.
func (s *filling) noteSum(at int64, content []byte) {
	if s.image.Sums.On() || s.image.BaseChain() != nil {
		s.sums[at/grid.Grain] = sums.BlockSum(content)
	}
}

// summed reports whether the stored checksums describe a range whose data needs no change.
func (s *filling) summed() bool {
	if !s.image.Sums.On() {
		return true
	}
	right := true
	err := s.image.Sums.Entries(s.Offset, s.Offset+s.Length, s.onlyZeros(), func(off int64, e sums.Entry) {
		at := off - s.Offset
		right = right && (s.Skip.Has(at) || e == sums.Entry{Sum: s.sums[at/grid.Grain]})
	})
	return right && err == nil
}

func (s *filling) onlyZeros() bool {
	return s.missing.Empty() && s.sums == [block.MaxFill / grid.Grain]uint32{}
}

// recordSums updates a page after the fill. The blocks that an Offer leaves missing may have been
// punched out.
func (s *filling) recordSums(p *sums.Page) {
	var unknown block.BlockSet
	if !s.write {
		unknown = s.missing
	}
	p.Update(s.Offset, s.Offset+s.Length, func(off int64) (sums.Entry, bool) {
		at := off - s.Offset
		return sums.Entry{Sum: s.sums[at/grid.Grain]}, !s.Skip.Has(at) && !unknown.Has(at)
	})
	for start, end := range unknown.Without(s.Skip).Ranges() {
		p.MarkUncertain(s.Offset+start, s.Offset+end)
	}
}
