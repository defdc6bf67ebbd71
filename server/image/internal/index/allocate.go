package index

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Allocate durably allocates extent groups; see Image.Allocate.
func (x *Index) Allocate(g block.Generation, extentGroups []block.GroupIndex) error {
	// One allocation or record write at a time, so that a concurrent retry sees the first call's
	// records.
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if err := x.Headers.sealedAt(g); err != nil {
		return err
	}
	unallocated, err := x.unallocated(g, extentGroups)
	if err != nil {
		return err
	}
	return x.allocate(Slot{Flags: Present, AllocatedAt: g}, unallocated, len(extentGroups))
}

// ExtentsOf lists the groups' extents, also those beyond the volume's size, so that growing within
// a group needs no allocation.
func (x *Index) ExtentsOf(extentGroups []block.GroupIndex) ([]block.ExtentIndex, error) {
	limit := x.Geometry.ExtentGroups(x.Headers.Size())
	list := make([]block.ExtentIndex, 0, len(extentGroups)*block.ExtentsPerGroup)
	for _, r := range extentGroups {
		if int64(r) >= limit {
			return nil, fmt.Errorf("%w: extent group %d is out of range; the volume has %d", block.ErrInvalid, r, limit)
		}
		for n := range block.ExtentIndex(block.ExtentsPerGroup) {
			list = append(list, r.First()+n)
		}
	}
	return list, nil
}

// unallocated returns the extents to allocate at g, or an error if one of them must not be touched.
func (x *Index) unallocated(g block.Generation, extentGroups []block.GroupIndex) ([]block.ExtentIndex, error) {
	extents, err := x.ExtentsOf(extentGroups)
	if err != nil {
		return nil, err
	}
	var list []block.ExtentIndex
	for _, e := range extents {
		r, err := x.loaded(e)
		if err != nil {
			return nil, err
		}
		switch {
		case r.Flags&Arriving != 0:
			return nil, fmt.Errorf("%w: extent %d is migrating from or to disk %s; the migration must finish first", block.ErrPrecondition, e, x.disk.Name)
		case r.damaged || r.Flags == Written:
			return nil, fmt.Errorf("%w: extent %d is lost; it may have had data", block.ErrPrecondition, e)
		case r.Flags&Present == 0:
			list = append(list, e)
		case r.AllocatedAt == g:
			// A retry of this allocation; the extent may have been written since.
		case r.Flags&Written != 0 || r.AllocatedAt > g:
			return nil, fmt.Errorf("%w: extent %d was allocated at generation %d and has been written since", block.ErrPrecondition, e, r.AllocatedAt)
		default:
			list = append(list, e) // an older allocation that was never committed
		}
	}
	return list, nil
}

// allocate zeroes the extents and then makes them present, with s as the template for their
// records. groups is the number of extent groups that they span. Called with turn held.
func (x *Index) allocate(s Slot, extents []block.ExtentIndex, groupCount int) error {
	if len(extents) == 0 {
		return nil
	}
	if slices.ContainsFunc(extents, x.Kept) {
		return fmt.Errorf("%w: snapshots still use an extent that has just left disk %s", block.ErrUnavailable, x.disk.Name)
	}
	// The index grows by at most two pages per group. No allocation starts on a full disk.
	space := int64(groupCount) * groupSize
	enough := x.disk.Space.Take(space)
	defer x.disk.Space.Give(space, true)
	if !enough {
		return fmt.Errorf("disk %s: %w", x.disk.Name, block.ErrNoSpace)
	}
	defer x.storage.ExtentsChanged(extents)
	for _, e := range extents { // the volume may have had data there, on any disk
		x.Changes.Forget(e.GroupOf())
	}
	if err := x.deallocate(extents); err != nil {
		return err
	}
	hasSums, err := x.storage.Blank(extents, s.Flags&Written != 0, x.giveUpTruncated)
	if err != nil {
		return err
	}
	if hasSums {
		s.Flags |= Summed
	}
	return x.makePresent(s, extents)
}

// makePresent writes both slots of each record, with s as the template. Called with turn held.
func (x *Index) makePresent(s Slot, extents []block.ExtentIndex) error {
	slots := make([]Slot, len(extents))
	x.mu.Lock()
	for n, e := range extents {
		s.Extent, s.Counter = e, x.record(e).Counter
		slots[n] = s
	}
	x.mu.Unlock()
	if err := x.file.writeBoth(slots); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	for n, e := range extents {
		r := x.record(e)
		r.Slot, r.spare, r.damaged = slots[n], 0, false
		group := x.group(e)
		group.present.Store(group.present.Load() | 1<<(e%slotsPerPage))
	}
	return nil
}

// Restore allocates the missing extents of committed groups; see Image.Restore.
func (x *Index) Restore(g block.Generation, extentGroups []block.GroupIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if err := x.Headers.sealedAt(g); err != nil {
		return err
	}
	extents, err := x.ExtentsOf(extentGroups)
	if err != nil {
		return err
	}
	if err := x.distrust(extents); err != nil {
		return err
	}
	return x.allocate(Slot{Flags: Present | Written, AllocatedAt: g, Behind: Everywhere}, slices.DeleteFunc(extents, x.Present), len(extentGroups))
}

// distrust sets all behind bits of the present extents if the disk was rolled back, because their
// dirty bits do not cover the missing writes. It writes the bits before the header, so that the
// step is repeated after a crash between the two. Called with turn held.
func (x *Index) distrust(extents []block.ExtentIndex) error {
	h := x.Headers.header
	if h.Content == h.Generation {
		return nil
	}
	if err := x.markAllBehind(extents); err != nil {
		return err
	}
	h.Content = h.Generation
	return x.Headers.write(h)
}

// markAllBehind sets all behind bits of those extents that are present. Called with turn held.
func (x *Index) markAllBehind(extents []block.ExtentIndex) error {
	here := slices.DeleteFunc(slices.Clone(extents), func(e block.ExtentIndex) bool { return !x.Present(e) })
	return x.rewrite(here, func(s *Slot) {
		s.Flags |= Written
		s.Behind = Everywhere
	})
}

// MarkBehind durably sets the behind bits of a set. If mismatch is set, its extents become suspect.
func (x *Index) MarkBehind(set grid.Ranges, mismatch bool) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	var extents []block.ExtentIndex
	regions := map[block.ExtentIndex]uint64{}
	for _, m := range x.RegionsOf(set) {
		extents, regions[m.Extent] = append(extents, m.Extent), m.Regions
	}
	return x.rewrite(extents, func(s *Slot) {
		s.Behind |= regions[s.Extent]
		if s.Flags |= Written; mismatch { // the primary then checks an only replica too
			s.Flags |= Suspect
		}
	})
}

// Reallocate durably allocates extents of one group, zero-filled, whatever their records say. A
// revert uses it on a retired base.
func (x *Index) Reallocate(g block.Generation, extents []block.ExtentIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	return x.allocate(Slot{Flags: Present, AllocatedAt: g}, extents, 1)
}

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
