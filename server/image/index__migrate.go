package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// holdExtents runs do while no other task removes extents, makes them present again, discards their
// checksums or runs a checkpoint. do must not save blocks for snapshots.
func (x *index) holdExtents(do func() error) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	return do()
}

// discardArrivals removes what earlier calls of arrive have left of extent groups.
func (x *index) discardArrivals(g block.Generation, runs []block.RunIndex) error {
	return x.holdExtents(func() error { return x.remove(g, runs, false) })
}

// arrive durably allocates extent groups as migration targets; see Image.Arrive.
func (x *index) arrive(g block.Generation, runs []block.RunIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	if err := x.remove(g, runs, false); err != nil {
		return err
	}
	x.turn.Lock()
	defer x.turn.Unlock()
	extents, err := x.extentsOf(runs)
	if err != nil {
		return err
	}
	return x.allocate(slot{flags: present | arriving, allocatedAt: g}, extents, len(runs))
}

// settle durably ends migrations; see Image.Settle.
func (x *index) settle(g block.Generation, here, gone []block.RunIndex) error {
	return x.holdExtents(func() error {
		if err := x.keep(g, here, gone); err != nil {
			return err
		}
		return x.remove(g, gone, true)
	})
}

// keep completes the migration of the extent groups in here, none of which may be in gone.
func (x *index) keep(g block.Generation, here, gone []block.RunIndex) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := x.sealedAt(g); err != nil {
		return err
	}
	leaving := setOf(gone)
	if n := slices.IndexFunc(here, func(r block.RunIndex) bool { return leaving[r] }); n >= 0 {
		return fmt.Errorf("%w: extent group %d is listed both to keep and to remove", block.ErrInvalid, here[n])
	}
	extents, err := x.extentsOf(here)
	if err != nil {
		return err
	}
	moving := slices.DeleteFunc(extents, func(e block.ExtentIndex) bool { return !x.moving(e) })
	x.storage.extentsChanged(moving)
	return x.rewrite(moving, func(s *slot) { s.flags &^= arriving })
}

// remove deletes extent groups. Unless force is set, it refuses written extents that are not
// migrating. It releases turn between steps, because freeing fragmented data is slow.
func (x *index) remove(g block.Generation, runs []block.RunIndex, force bool) error {
	left, err := x.giveUp(g, runs, force)
	if err != nil || len(left) == 0 {
		return err
	}
	x.storage.extentsChanged(left)
	x.waitIdle(left)
	if err := x.giveAllCaptured(left); err != nil {
		return err
	}
	if err := x.storage.freeAll(slices.DeleteFunc(slices.Clone(left), x.kept)); err != nil {
		return err
	}
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.rewrite(left, func(s *slot) { s.flags &^= arriving })
}

// giveUp flags the groups' existing extents as being removed, and returns them. They are no longer
// present afterwards.
func (x *index) giveUp(g block.Generation, runs []block.RunIndex, force bool) (left []block.ExtentIndex, err error) {
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := x.sealedAt(g); err != nil {
		return nil, err
	}
	extents, err := x.extentsOf(runs)
	if err != nil {
		return nil, err
	}
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, x.disk.failUnlessFull(err)
		}
		x.mu.Lock()
		r := *x.record(e)
		x.mu.Unlock()
		if !force && r.flags&(present|written|arriving) == present|written {
			return nil, fmt.Errorf("%w: extent %d was written on disk %s and is not migrating", block.ErrPrecondition, e, x.disk.name)
		}
		if r.flags != 0 || r.damaged {
			left = append(left, e)
		}
	}
	if err := x.deallocate(left); err != nil {
		return nil, err
	}
	keeping := x.keeper.hasSnapshots()
	return left, x.rewrite(left, func(s *slot) {
		if keeping && x.holds(s.extent) {
			s.flags, s.unflushed = s.flags&(written|summed)|kept|arriving, 0
		} else {
			*s = slot{counter: s.counter, extent: s.extent, flags: arriving}
		}
	})
}

// waitIdle waits for writes in flight on the extents. The caller keeps new ones from starting.
func (x *index) waitIdle(extents []block.ExtentIndex) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range extents {
		for r := x.record(e); r != nil && r.busy+r.amending > 0; {
			x.idle.Wait()
		}
	}
}

// unsettled compares the records with the committed extent groups; see Image.Unsettled.
func (x *index) unsettled(committed []block.RunIndex, moved block.Generation) (runs []block.RunIndex, strangers []block.ExtentIndex, err error) {
	x.turn.Lock()
	defer x.turn.Unlock()
	runs = x.arriving()
	var unwritten []block.RunIndex
	err = x.presentOutside(setOf(committed), func(r *record) {
		switch {
		case r.flags&arriving != 0:
		case r.flags&written == 0:
			if len(committed) == 0 && r.allocatedAt <= moved {
				unwritten = append(unwritten, r.extent.RunOf())
			}
		case r.allocatedAt <= moved:
			runs = append(runs, r.extent.RunOf())
		default:
			strangers = append(strangers, r.extent)
		}
	})
	if err != nil {
		return nil, nil, fmt.Errorf("volume %s: %w", x.name, x.disk.failUnlessFull(err))
	}
	runs = append(runs, slices.DeleteFunc(slices.Compact(unwritten), x.storage.takesNoSpace)...)
	slices.Sort(runs)
	return slices.Compact(runs), strangers, nil
}

// readmit makes a kept extent of a retired base present. Only the blocks that snapshots need are valid.
func (x *index) readmit(e block.ExtentIndex) error {
	x.moves.Lock()
	defer x.moves.Unlock()
	x.turn.Lock()
	defer x.turn.Unlock()
	if !x.kept(e) {
		return nil
	}
	if err := x.rewrite([]block.ExtentIndex{e}, func(s *slot) { s.flags = s.flags&^(kept|arriving) | present }); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	group, bit := x.group(e), uint64(1)<<(e%slotsPerPage)
	group.present.Or(bit) // first, so that snapshots never miss the extent
	group.kept.And(^bit)
	return nil
}

// drop durably clears a record, and calls forget before the extent can be allocated again. The caller
// holds the extents.
func (x *index) drop(e block.ExtentIndex, forget func() error) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := x.rewrite([]block.ExtentIndex{e}, func(s *slot) { *s = slot{counter: s.counter, extent: e} }); err != nil {
		return err
	}
	return forget()
}
