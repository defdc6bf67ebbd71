package index

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// HoldExtents runs do while no other task removes extents, makes them present again, discards their
// checksums or runs a checkpoint. do must not save blocks for snapshots.
func (x *Index) HoldExtents(do func() error) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	return do()
}

// DiscardArrivals removes what earlier calls of arrive have left of extent groups.
func (x *Index) DiscardArrivals(g block.Generation, extentGroups []block.GroupIndex) error {
	return x.HoldExtents(func() error { return x.remove(g, extentGroups, false) })
}

// Arrive durably allocates extent groups as migration targets; see Image.Arrive.
func (x *Index) Arrive(g block.Generation, extentGroups []block.GroupIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	if err := x.remove(g, extentGroups, false); err != nil {
		return err
	}
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	extents, err := x.ExtentsOf(extentGroups)
	if err != nil {
		return err
	}
	return x.allocate(Slot{Flags: Present | Arriving, AllocatedAt: g}, extents, len(extentGroups))
}

// Settle durably ends migrations; see Image.Settle.
func (x *Index) Settle(g block.Generation, here, gone []block.GroupIndex) error {
	return x.HoldExtents(func() error {
		if err := x.keep(g, here, gone); err != nil {
			return err
		}
		return x.remove(g, gone, true)
	})
}

// keep completes the migration of the extent groups in here, none of which may be in gone.
func (x *Index) keep(g block.Generation, here, gone []block.GroupIndex) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if err := x.Headers.sealedAt(g); err != nil {
		return err
	}
	leaving := setOf(gone)
	if n := slices.IndexFunc(here, func(r block.GroupIndex) bool { return leaving[r] }); n >= 0 {
		return fmt.Errorf("%w: extent group %d is listed both to keep and to remove", block.ErrInvalid, here[n])
	}
	extents, err := x.ExtentsOf(here)
	if err != nil {
		return err
	}
	moving := slices.DeleteFunc(extents, func(e block.ExtentIndex) bool { return !x.Moving(e) })
	x.storage.ExtentsChanged(moving)
	return x.rewrite(moving, func(s *Slot) { s.Flags &^= Arriving })
}

// remove deletes extent groups. Unless force is set, it refuses written extents that are not
// migrating. It releases turn between steps, because freeing fragmented data is slow.
func (x *Index) remove(g block.Generation, extentGroups []block.GroupIndex, force bool) error {
	left, err := x.giveUp(g, extentGroups, force)
	if err != nil || len(left) == 0 {
		return err
	}
	x.storage.ExtentsChanged(left)
	x.WaitIdle(left)
	if err := x.Captures.giveAll(left); err != nil {
		return err
	}
	if err := x.storage.FreeAll(slices.DeleteFunc(slices.Clone(left), x.Kept)); err != nil {
		return err
	}
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	return x.rewrite(left, func(s *Slot) { s.Flags &^= Arriving })
}

// giveUp flags the groups' existing extents as being removed, and returns them. They are no longer
// present afterwards.
func (x *Index) giveUp(g block.Generation, extentGroups []block.GroupIndex, force bool) (left []block.ExtentIndex, err error) {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if err := x.Headers.sealedAt(g); err != nil {
		return nil, err
	}
	extents, err := x.ExtentsOf(extentGroups)
	if err != nil {
		return nil, err
	}
	for _, e := range extents {
		r, err := x.loaded(e)
		if err != nil {
			return nil, err
		}
		if !force && r.Flags&(Present|Written|Arriving) == Present|Written {
			return nil, fmt.Errorf("%w: extent %d was written on disk %s and is not migrating", block.ErrPrecondition, e, x.disk.Name)
		}
		if r.Flags != 0 || r.damaged {
			left = append(left, e)
		}
	}
	if err := x.deallocate(left); err != nil {
		return nil, err
	}
	keeping := x.Coverage.keeper.HasSnapshots()
	return left, x.rewrite(left, func(s *Slot) {
		if keeping && x.Holds(s.Extent) {
			s.Flags, s.Unflushed = s.Flags&(Written|Summed)|Kept|Arriving, 0
		} else {
			*s = Slot{Counter: s.Counter, Extent: s.Extent, Flags: Arriving}
		}
	})
}

// WaitIdle waits for writes in flight on the extents. The caller keeps new ones from starting.
func (x *Index) WaitIdle(extents []block.ExtentIndex) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range extents {
		for r := x.record(e); r != nil && r.busy+r.amending > 0; {
			x.idle.Wait()
		}
	}
}

// Unsettled compares the records with the committed extent groups; see Image.Unsettled.
func (x *Index) Unsettled(committed []block.GroupIndex, moved block.Generation) (extentGroups []block.GroupIndex, strangers []block.ExtentIndex, err error) {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	extentGroups = x.Arriving()
	var unwritten []block.GroupIndex
	err = x.presentOutside(setOf(committed), func(r *record) {
		switch {
		case r.Flags&Arriving != 0:
		case r.Flags&Written == 0:
			if len(committed) == 0 && r.AllocatedAt <= moved {
				unwritten = append(unwritten, r.Extent.GroupOf())
			}
		case r.AllocatedAt <= moved:
			extentGroups = append(extentGroups, r.Extent.GroupOf())
		default:
			strangers = append(strangers, r.Extent)
		}
	})
	if err != nil {
		return nil, nil, fmt.Errorf("volume %s: %w", x.file.name, x.disk.FailUnlessFull(err))
	}
	extentGroups = append(extentGroups, slices.DeleteFunc(slices.Compact(unwritten), x.storage.TakesNoSpace)...)
	slices.Sort(extentGroups)
	return slices.Compact(extentGroups), strangers, nil
}

// Readmit makes a kept extent of a retired base present. Only the blocks that snapshots need are
// valid.
func (x *Index) Readmit(e block.ExtentIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if !x.Kept(e) {
		return nil
	}
	if err := x.rewrite([]block.ExtentIndex{e}, func(s *Slot) { s.Flags = s.Flags&^(Kept|Arriving) | Present }); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	group, bit := x.group(e), uint64(1)<<(e%slotsPerPage)
	group.present.Or(bit) // first, so that snapshots never miss the extent
	group.kept.And(^bit)
	return nil
}

// Drop durably clears a record, and calls forget before the extent can be allocated again. The
// caller holds the extents.
func (x *Index) Drop(e block.ExtentIndex, forget func() error) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if err := x.rewrite([]block.ExtentIndex{e}, func(s *Slot) { *s = Slot{Counter: s.Counter, Extent: e} }); err != nil {
		return err
	}
	return forget()
}
