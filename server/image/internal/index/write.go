package index

import "github.com/gabion-storage/gabion/internal/block"

// rewrite changes both slots of the extents' records, durably. Called with turn held.
func (x *Index) rewrite(extents []block.ExtentIndex, change func(*Slot)) error {
	if len(extents) == 0 {
		return nil
	}
	slots := make([]Slot, len(extents))
	for n, e := range extents {
		r, err := x.loaded(e)
		if err != nil {
			return err
		}
		slots[n] = r.Slot
		change(&slots[n])
	}
	if err := x.file.writeBoth(slots); err != nil {
		return err
	}
	x.rewritten(slots)
	return nil
}

// deallocate removes those of the extents that were never written. It clears page B first: if a
// power cut damaged page A, an old record in B would count as written. Called with turn held.
func (x *Index) deallocate(extents []block.ExtentIndex) error {
	var slots []Slot
	for _, e := range extents {
		r, err := x.loaded(e)
		if err != nil {
			return err
		}
		if r.Flags&(Present|Written) == Present {
			slots = append(slots, Slot{Extent: e, Counter: r.Counter | 1})
		}
	}
	if len(slots) == 0 {
		return nil
	}
	for range 2 {
		for i := range slots {
			slots[i].Counter++
		}
		if err := x.file.writeSlots(slots); err != nil {
			return err
		}
	}
	x.rewritten(slots)
	return nil
}

// giveUpTruncated records the truncated extents as lost before head.img grows over them. Otherwise
// the next open would mistake the zeros for their data. Called with turn held.
func (x *Index) giveUpTruncated() error {
	err := x.rewrite(x.truncated, func(s *Slot) {
		s.Flags &^= Present | Kept | Summed | Suspect
		s.Behind, s.Unflushed, s.Stale, s.Paged = 0, 0, 0, 0
	})
	if err == nil {
		x.truncated = nil
	}
	return err
}
