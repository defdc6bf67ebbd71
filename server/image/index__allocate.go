package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// birth durably allocates extent groups; see Image.Birth.
func (x *index) birth(g block.Generation, runs []block.RunIndex) error {
	// One allocation or record write at a time, so that a concurrent retry sees the first call's
	// records.
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := x.sealedAt(g); err != nil {
		return err
	}
	unallocated, err := x.unallocated(g, runs)
	if err != nil {
		return err
	}
	return x.allocate(slot{flags: present, allocatedAt: g}, unallocated, len(runs))
}

// extentsOf lists the groups' extents, also those beyond the volume's size, so that growing within a
// group needs no allocation.
func (x *index) extentsOf(runs []block.RunIndex) ([]block.ExtentIndex, error) {
	limit := x.geometry.Runs(x.Size())
	list := make([]block.ExtentIndex, 0, len(runs)*block.ExtentsPerRun)
	for _, r := range runs {
		if int64(r) >= limit {
			return nil, fmt.Errorf("%w: extent group %d is out of range; the volume has %d", block.ErrInvalid, r, limit)
		}
		for n := range block.ExtentIndex(block.ExtentsPerRun) {
			list = append(list, r.First()+n)
		}
	}
	return list, nil
}

// unallocated returns the extents to allocate at g, or an error if one of them must not be touched.
func (x *index) unallocated(g block.Generation, runs []block.RunIndex) ([]block.ExtentIndex, error) {
	extents, err := x.extentsOf(runs)
	if err != nil {
		return nil, err
	}
	var list []block.ExtentIndex
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, x.disk.failUnlessFull(err)
		}
		x.mu.Lock()
		r := *x.record(e)
		x.mu.Unlock()
		switch {
		case r.flags&arriving != 0:
			return nil, fmt.Errorf("%w: extent %d is migrating from or to disk %s; the migration must finish first", block.ErrPrecondition, e, x.disk.name)
		case r.damaged || r.flags == written:
			return nil, fmt.Errorf("%w: extent %d is lost; it may have had data", block.ErrPrecondition, e)
		case r.flags&present == 0:
			list = append(list, e)
		case r.allocatedAt == g:
			// A retry of this allocation; the extent may have been written since.
		case r.flags&written != 0 || r.allocatedAt > g:
			return nil, fmt.Errorf("%w: extent %d was allocated at generation %d and has been written since", block.ErrPrecondition, e, r.allocatedAt)
		default:
			list = append(list, e) // an older allocation that was never committed
		}
	}
	return list, nil
}

// allocate zeroes the extents and then makes them present, with s as the template for their
// records. runs is the number of extent groups that they span. Called with turn held.
func (x *index) allocate(s slot, extents []block.ExtentIndex, runs int) error {
	if len(extents) == 0 {
		return nil
	}
	if slices.ContainsFunc(extents, x.kept) {
		return fmt.Errorf("%w: snapshots still use an extent that has just left disk %s", block.ErrUnavailable, x.disk.name)
	}
	// The index grows by at most two pages per group. No allocation starts on a full disk.
	space := int64(runs) * groupSize
	enough := x.disk.space.take(space)
	defer x.disk.space.give(space, true)
	if !enough {
		return fmt.Errorf("disk %s: %w", x.disk.name, block.ErrNoSpace)
	}
	defer x.storage.extentsChanged(extents)
	if err := x.deallocate(extents); err != nil {
		return err
	}
	hasSums, err := x.storage.blank(extents, s.flags&written != 0, x.giveUpTruncated)
	if err != nil {
		return err
	}
	if hasSums {
		s.flags |= summed
	}
	return x.makePresent(s, extents)
}

// makePresent writes both slots of each record, with s as the template. Called with turn held.
func (x *index) makePresent(s slot, extents []block.ExtentIndex) error {
	slots := make([]slot, len(extents))
	x.mu.Lock()
	for n, e := range extents {
		s.extent, s.counter = e, x.record(e).counter
		slots[n] = s
	}
	x.mu.Unlock()
	if err := x.writeBoth(slots); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	for n, e := range extents {
		r := x.record(e)
		r.slot, r.spare, r.damaged = slots[n], 0, false
		group := x.group(e)
		group.present.Store(group.present.Load() | 1<<(e%slotsPerPage))
	}
	return nil
}

// restore allocates the missing extents of committed groups; see Image.Restore.
func (x *index) restore(g block.Generation, runs []block.RunIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := x.sealedAt(g); err != nil {
		return err
	}
	extents, err := x.extentsOf(runs)
	if err != nil {
		return err
	}
	if err := x.distrust(extents); err != nil {
		return err
	}
	return x.allocate(slot{flags: present | written, allocatedAt: g, behind: everywhere}, slices.DeleteFunc(extents, x.present), len(runs))
}

// distrust sets all behind bits of the present extents if the disk was rolled back, because their
// dirty bits do not cover the missing writes. It writes the bits before the header, so that the
// step is repeated after a crash between the two. Called with turn held.
func (x *index) distrust(extents []block.ExtentIndex) error {
	h := x.header
	if h.content == h.generation {
		return nil
	}
	if err := x.markAllBehind(extents); err != nil {
		return err
	}
	h.content = h.generation
	return x.writeHeader(h)
}

// markAllBehind sets all behind bits of those extents that are present. Called with turn held.
func (x *index) markAllBehind(extents []block.ExtentIndex) error {
	here := slices.DeleteFunc(slices.Clone(extents), func(e block.ExtentIndex) bool { return !x.present(e) })
	return x.rewrite(here, func(s *slot) {
		s.flags |= written
		s.behind = everywhere
	})
}

// markBehind durably sets the behind bits of a set. If mismatch is set, its extents become suspect.
func (x *index) markBehind(set grid.Ranges, mismatch bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	var extents []block.ExtentIndex
	regions := map[block.ExtentIndex]uint64{}
	for _, m := range x.regionsOf(set) {
		extents, regions[m.Extent] = append(extents, m.Extent), m.Regions
	}
	return x.rewrite(extents, func(s *slot) {
		s.behind |= regions[s.extent]
		if s.flags |= written; mismatch { // the primary then checks an only replica too
			s.flags |= suspect
		}
	})
}

// reallocate durably allocates extents of one group, zero-filled, whatever their records say. A revert
// uses it on a retired base.
func (x *index) reallocate(g block.Generation, extents []block.ExtentIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.allocate(slot{flags: present, allocatedAt: g}, extents, 1)
}
