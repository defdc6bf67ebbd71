package volume

import (
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// maxLosses is the number of ranges beyond which a volume's losses are rounded outwards.
const maxLosses = 256

// Losses is the bad blocks of a volume that its primary has not seen; see "Bad blocks" in
// SNAPSHOTS.md.
type Losses struct {
	mu     sync.Mutex
	damage chain.Damage // its ranges are replaced on every change
}

// Add reports whether these are the only losses.
func (s *Losses) Add(more chain.Damage) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first, all := len(s.damage.Ranges) == 0, s.damage.Union(more.Ranges)
	for unit := int64(block.MaxFill); len(all) > maxLosses; unit *= 2 {
		all, more.Mismatch = roundOut(all, unit), true // the added blocks may be readable and wrong
	}
	s.damage = chain.Damage{Ranges: all, Mismatch: more.Mismatch || s.damage.Mismatch && !first}
	return first
}

func roundOut(set grid.Ranges, unit int64) (rounded grid.Ranges) {
	var last grid.Range
	for _, r := range set {
		last = grid.Range{Off: max(last.End, r.Off/unit*unit), End: (r.End + unit - 1) / unit * unit}
		rounded.Add(last)
	}
	return rounded
}

// Get returns the losses so far.
func (s *Losses) Get() chain.Damage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damage
}

// Remove forgets the losses within a set.
func (s *Losses) Remove(set grid.Ranges) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.damage.Ranges = s.damage.Without(set)
}

// NoteUnreadable records that a background task has failed to read a range of head.img.
func (v *Handle) NoteUnreadable(off, length int64, err error) {
	v.Disk.NoteReadError(err)
	v.Images.NoteLosses(v.ID, chain.Damage{Ranges: grid.Ranges{grid.WholeBlocks(off, length)}})
}
