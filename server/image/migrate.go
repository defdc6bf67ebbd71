package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// Arrive makes every extent of runs that are moved here present, zero, and born at
// g, which must be the sealed generation; durable on return. They can be written and
// read like others, but count for nothing until Settle: any crash leaves them told
// by Unsettled. What an earlier attempt left of them is given up, also what this one
// was given, if it is repeated. ErrPrecondition: an extent was written here and is
// not on the move; Settle comes first. Other errors as Birth.
func (i *Image) Arrive(g block.Generation, runs []block.RunIndex) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	i.moves.Lock()
	defer i.moves.Unlock()
	if err := i.arrive(g, runs); err != nil {
		return fmt.Errorf("receive extent groups of volume %s at generation %d: %w", i.name, g, err)
	}
	return nil
}

func (i *Image) arrive(g block.Generation, runs []block.RunIndex) error {
	if err := i.remove(g, runs, false); err != nil {
		return err
	}
	i.index.turn.Lock()
	defer i.index.turn.Unlock()
	extents, err := i.extents(runs)
	if err != nil {
		return err
	}
	return i.bear(slot{flags: present | arriving, born: g}, extents, len(runs))
}

// Settle ends moves. The runs that are here are this disk's from now on, like born
// ones. Of those that are gone nothing is left, as if they had never been born, and
// their space is free. g must be the sealed generation; durable on return. Repeats are
// no-ops; after a crash Unsettled still tells what is not done. No write to a run that
// is gone may begin any more; those that run are waited for. ErrInvalid: a run is
// to be both. ErrStale, ErrPrecondition: g is not the sealed generation.
func (i *Image) Settle(g block.Generation, here, gone []block.RunIndex) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	i.moves.Lock()
	defer i.moves.Unlock()
	err := i.keep(g, here, gone)
	if err == nil {
		err = i.remove(g, gone, true)
	}
	if err != nil {
		return fmt.Errorf("finish migrating extent groups of volume %s at generation %d: %w", i.name, g, err)
	}
	return nil
}

// keep ends the move of runs that are here, and not gone.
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
	return x.rewrite(moving, func(s *slot) { s.flags &^= arriving })
}

// moving reports whether a record says arriving. Such records are always in memory.
func (x *index) moving(e block.ExtentIndex) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.record(e)
	return r != nil && r.flags&arriving != 0
}

// arriving lists the runs on the move, in order.
func (x *index) arriving() (runs []block.RunIndex) {
	x.each(func(r *record) {
		if r.flags&arriving != 0 {
			runs = append(runs, r.extent.RunOf())
		}
	})
	return slices.Compact(runs)
}

// remove leaves nothing of runs. settled: also of what is not on the move. Others get
// their turn between its steps: to free what was written in many pieces takes long.
func (i *Image) remove(g block.Generation, runs []block.RunIndex, settled bool) error {
	x := &i.index
	left, err := i.giveUp(g, runs, settled)
	if err != nil || len(left) == 0 {
		return err
	}
	x.waitIdle(left)
	if err := i.giveAll(left); err != nil {
		return err
	}
	for _, e := range left {
		if err := i.free(e); err != nil {
			return i.disk.judge(err)
		}
	}
	if err := i.syncAll(); err != nil {
		return err
	}
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.rewrite(left, func(s *slot) { s.flags = 0 })
}

// giveUp has the records of what there is of runs say that it is being removed, and
// lists these extents. From then on they are not present.
func (i *Image) giveUp(g block.Generation, runs []block.RunIndex, settled bool) (left []block.ExtentIndex, err error) {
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
			return nil, i.disk.judge(err)
		}
		x.mu.Lock()
		r := *x.record(e)
		x.mu.Unlock()
		if !settled && r.flags&(present|written|arriving) == present|written {
			return nil, fmt.Errorf("%w: extent %d was written on disk %s and is not migrating", block.ErrPrecondition, e, i.disk.name)
		}
		if r.flags != 0 || r.damaged {
			left = append(left, e)
		}
	}
	if err := x.unbear(left); err != nil {
		return nil, err
	}
	return left, x.rewrite(left, func(s *slot) { *s = slot{counter: s.counter, extent: s.extent, flags: arriving} })
}

// waitIdle returns when no write runs on the extents. They are not present, so none begins.
func (x *index) waitIdle(extents []block.ExtentIndex) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, e := range extents {
		for x.record(e).busy > 0 {
			x.idle.Wait()
		}
	}
}

// free gives the space of an extent back that is being removed.
func (i *Image) free(e block.ExtentIndex) error {
	i.index.turn.Lock()
	defer i.index.turn.Unlock()
	extent := i.index.geometry.ExtentSize
	start, end := int64(e)*extent, min(i.size.Load(), (int64(e)+1)*extent)
	if end <= start {
		return nil
	}
	err := i.trim(start, end-start)
	if err != nil {
		i.punched = true // no sync follows for those before it
	}
	return err
}

// Unsettled compares what is here with all runs that are committed on this disk. runs,
// in order, are for Settle to decide on: they were on the move when somebody
// died, or they were written here in a generation up to moved and then moved away.
// strangers, in order, are all other extents that were written outside the committed
// runs: a write comes after its run was committed, so whoever finds some knows less than this disk does.
func (i *Image) Unsettled(committed []block.RunIndex, moved block.Generation) (runs []block.RunIndex, strangers []block.ExtentIndex, err error) {
	if err := i.enter(); err != nil {
		return nil, nil, err
	}
	defer i.leave()
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	runs = x.arriving()
	err = x.writtenOutside(setOf(committed), func(r *record) {
		switch {
		case r.flags&arriving != 0:
		case r.born <= moved:
			runs = append(runs, r.extent.RunOf())
		default:
			strangers = append(strangers, r.extent)
		}
	})
	if err != nil {
		return nil, nil, fmt.Errorf("volume %s: %w", i.name, i.disk.judge(err))
	}
	slices.Sort(runs)
	return slices.Compact(runs), strangers, nil
}
