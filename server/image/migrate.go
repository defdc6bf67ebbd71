package image

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Arrive durably allocates the extent groups as migration targets, zero-filled, at g, which must be
// the sealed generation. They can be read and written, but do not belong to this disk until Settle;
// after a crash Unsettled reports them. Arrive discards the data of any earlier call, including one
// of the same attempt. ErrPrecondition: an extent was written here and is not migrating, so Settle
// must run first. Other errors are those of Birth.
func (i *Image) Arrive(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("receive extent groups of volume %s at generation %d", i.name, g)
	return i.operation(what, func() error { return i.arrive(g, runs) })
}

func (i *Image) arrive(g block.Generation, runs []block.RunIndex) error {
	if i.history() != nil { // saves must not hold moves
		if err := i.removing(runs, func() error { return i.remove(g, runs, false) }); err != nil {
			return err
		}
		if err := i.vacate(runs); err != nil {
			return err
		}
	}
	i.moves.Lock()
	defer i.moves.Unlock()
	if err := i.remove(g, runs, false); err != nil {
		return err
	}
	i.index.turn.Lock()
	defer i.index.turn.Unlock()
	extents, err := i.extents(runs)
	if err != nil {
		return err
	}
	return i.allocate(slot{flags: present | arriving, allocatedAt: g}, extents, len(runs))
}

// Settle durably ends migrations. The extent groups in here become this disk's own. Those in gone
// are deallocated and their space is freed. g must be the sealed generation, or the error is
// ErrStale or ErrPrecondition. Settle is idempotent, and after a crash Unsettled reports the
// remaining work. The caller must start no more writes to a group in gone; Settle waits for those
// in progress. ErrInvalid: a group is in both lists.
func (i *Image) Settle(g block.Generation, here, gone []block.RunIndex) error {
	return i.operation(fmt.Sprintf("finish migrating extent groups of volume %s at generation %d", i.name, g), func() error {
		return i.disk.freeing(func() error { return i.settle(g, here, gone) })
	})
}

func (i *Image) settle(g block.Generation, here, gone []block.RunIndex) error {
	err := i.removing(gone, func() error {
		if err := i.keep(g, here, gone); err != nil {
			return err
		}
		return i.remove(g, gone, true)
	})
	if err != nil {
		return err
	}
	if i.logged != nil {
		return i.logged.reclaimRuns(gone)
	}
	return i.reclaimRuns(gone)
}

// removing calls remove with moves held, once the snapshots have the groups' extents that are not kept.
func (i *Image) removing(runs []block.RunIndex, remove func() error) error {
	if err := i.preserveBlank(runs); err != nil {
		return err
	}
	i.moves.Lock()
	defer i.moves.Unlock()
	return remove()
}

// keep completes the migration of the extent groups in here, none of which may be in gone.
func (i *Image) keep(g block.Generation, here, gone []block.RunIndex) error {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := i.sealedAt(g); err != nil {
		return err
	}
	leaving := setOf(gone)
	if n := slices.IndexFunc(here, func(r block.RunIndex) bool { return leaving[r] }); n >= 0 {
		return fmt.Errorf("%w: extent group %d is listed both to keep and to remove", block.ErrInvalid, here[n])
	}
	extents, err := i.extents(here)
	if err != nil {
		return err
	}
	moving := slices.DeleteFunc(extents, func(e block.ExtentIndex) bool { return !x.moving(e) })
	i.extentsChanged(moving)
	return x.rewrite(moving, func(s *slot) { s.flags &^= arriving })
}

// moving reports whether a record has the arriving flag. Such records are always in memory.
func (x *index) moving(e block.ExtentIndex) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.record(e)
	return r != nil && r.flags&arriving != 0
}

// arriving lists the migrating extent groups, in order.
func (x *index) arriving() (runs []block.RunIndex) {
	x.each(func(r *record) {
		if r.flags&arriving != 0 {
			runs = append(runs, r.extent.RunOf())
		}
	})
	return slices.Compact(runs)
}

// remove deletes extent groups. Unless force is set, it refuses written extents that are not
// migrating. It releases index.turn between steps, because freeing fragmented data is slow.
func (i *Image) remove(g block.Generation, runs []block.RunIndex, force bool) error {
	x := &i.index
	left, err := i.giveUp(g, runs, force)
	if err != nil || len(left) == 0 {
		return err
	}
	i.extentsChanged(left)
	x.waitIdle(left)
	if err := i.giveAll(left); err != nil {
		return err
	}
	if err := i.freeAll(slices.DeleteFunc(slices.Clone(left), x.kept)); err != nil {
		return err
	}
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.rewrite(left, func(s *slot) { s.flags &^= arriving })
}

// freeAll durably releases the space of extents that are being removed.
func (i *Image) freeAll(extents []block.ExtentIndex) error {
	if i.logged != nil {
		return i.logged.mask(extents)
	}
	began := time.Now()
	for _, e := range extents {
		if err := errors.Join(i.sums.forget(e, false), i.free(e)); err != nil {
			return i.disk.failUnlessFull(err)
		}
		i.disk.queue.advanced(began)
	}
	return i.syncAll()
}

// giveUp flags the groups' existing extents as being removed, and returns them. They are no longer
// present afterwards.
func (i *Image) giveUp(g block.Generation, runs []block.RunIndex, force bool) (left []block.ExtentIndex, err error) {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := i.sealedAt(g); err != nil {
		return nil, err
	}
	extents, err := i.extents(runs)
	if err != nil {
		return nil, err
	}
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, i.disk.failUnlessFull(err)
		}
		x.mu.Lock()
		r := *x.record(e)
		x.mu.Unlock()
		if !force && r.flags&(present|written|arriving) == present|written {
			return nil, fmt.Errorf("%w: extent %d was written on disk %s and is not migrating", block.ErrPrecondition, e, i.disk.name)
		}
		if r.flags != 0 || r.damaged {
			left = append(left, e)
		}
	}
	if err := x.deallocate(left); err != nil {
		return nil, err
	}
	keeping := i.hasSnapshots()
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

// free releases the space of an extent that is being removed. Its record keeps Birth away, and the
// caller's hold on moves keeps Arrive and Restore away.
func (i *Image) free(e block.ExtentIndex) error {
	extent := i.index.geometry.ExtentSize
	start, end := int64(e)*extent, min(i.size.Load(), (int64(e)+1)*extent)
	if end <= start {
		return nil
	}
	err := i.trim(start, end-start)
	if err != nil {
		i.index.turn.Lock()
		defer i.index.turn.Unlock()
		i.punched = true // the holes punched so far will not be synced
	}
	return err
}

// Unsettled compares the image with the extent groups committed on this disk. Both results are
// sorted. runs are the groups for Settle to decide: their migration was interrupted, or they were
// written here in a generation up to moved and then migrated away. strangers are all other written
// extents outside the committed groups. A group is committed before it is written, so strangers
// prove that the caller's metadata is older than this disk. If the volume has left the disk, runs
// also has the groups with only preallocated blocks, which likewise follow the commit.
func (i *Image) Unsettled(committed []block.RunIndex, moved block.Generation) (runs []block.RunIndex, strangers []block.ExtentIndex, err error) {
	if err := i.enter(); err != nil {
		return nil, nil, err
	}
	defer i.leave()
	x := &i.index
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
		return nil, nil, fmt.Errorf("volume %s: %w", i.name, i.disk.failUnlessFull(err))
	}
	runs = append(runs, slices.DeleteFunc(slices.Compact(unwritten), i.takesNoSpace)...)
	slices.Sort(runs)
	return slices.Compact(runs), strangers, nil
}

// takesNoSpace reports whether no block of an extent group is known to be allocated.
func (i *Image) takesNoSpace(run block.RunIndex) bool {
	size := i.index.geometry.RunSize()
	off := int64(run) * size
	if i.img == nil || off >= i.Size() {
		return true
	}
	list, err := i.nextFragments(off, min(off+size, i.Size()))
	return err != nil || len(list) == 0
}
