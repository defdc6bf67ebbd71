package image

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// CheckpointEvery is the interval at which a disk's owner calls Image.Checkpoint.
const CheckpointEvery = 30 * time.Second

// maxUncertainPages bounds the pages that one checkpoint rewrites after a crash.
const maxUncertainPages = 2048

// Checkpoint makes the checksums durable. It clears the stale bits and the spare dirty bits that
// the recovery budget does not keep. After ErrNoSpace, all bits stay set.
func (i *Image) Checkpoint() error {
	return i.operation("checkpoint of volume "+i.name, func() error {
		i.index.endPeriod()
		if err := i.checkpoint(agedRegions); err != nil {
			return err
		}
		if err := i.storeTrust(); err != nil {
			return err
		}
		defer i.index.evict()
		return i.index.unmark(func(r *record) bool { return r.withdraw(^r.activity.kept) })
	})
}

// selection says which stale bits a checkpoint clears.
type selection uint8

const (
	noRegions   selection = iota
	agedRegions           // not written since the previous such checkpoint, nor kept by the budget
	idleExtents           // without a write in flight
)

// recordChange is what a checkpoint changes in one record.
type recordChange struct {
	record  *record // stays in memory, because it has stale bits
	regions uint64  // stale bits to clear
	paged   uint32
}

func (i *Image) checkpoint(which selection) error {
	// A caller that needs durability must wait for a running checkpoint, which clears memory first.
	if which != noRegions && !i.index.some(func(r *record) bool { return r.stale != 0 }) {
		return nil
	}
	i.moves.Lock() // no extent may lose its checksums meanwhile
	defer i.moves.Unlock()
	x, s := &i.index, &i.sums
	plan := x.selectStale(which)
	if which != noRegions {
		if err := s.touch(x.someUncertainPages(maxUncertainPages)); err != nil {
			return err
		}
	}
	if err := s.flushAll(); err != nil {
		return err
	}
	if x.noteStored(plan) {
		if err := i.sync(); err != nil {
			return err
		}
	}
	if err := s.sync(); err != nil {
		return err
	}
	return x.commitCheckpoint(plan)
}

// clearIdleStaleBits clears the stale bits of idle extents. On a full disk they stay set, which is
// safe.
func (i *Image) clearIdleStaleBits() error {
	if err := i.checkpoint(idleExtents); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	return nil
}

// touch loads pages, which makes the uncertain ones dirty.
func (s *sums) touch(numbers []int64) error {
	for _, n := range numbers {
		p, err := s.disk.cache.pin(fromDevice, s, n)
		if err != nil {
			return err
		}
		s.disk.cache.unpin(p)
	}
	return nil
}

// selectStale lists the records with stale bits, and selects regions whose writes have all ended.
func (x *index) selectStale(which selection) (plan []recordChange) {
	x.mu.Lock()
	previous := x.period ^ 1
	aged := which == agedRegions && x.running[previous] == 0
	x.mu.Unlock()
	x.each(func(r *record) {
		if r.stale == 0 || !x.holds(r.extent) { // the pages of a truncated extent are unknown
			return
		}
		next := recordChange{record: r}
		switch {
		case aged:
			next.regions, r.touched = r.stale&^(r.touched|r.activity.kept), 0
		case which == idleExtents && r.busy+r.amending == 0:
			next.regions, r.touched = r.stale, 0
		}
		plan = append(plan, next)
	})
	// Only now, so that every write whose trace was erased above belongs to the period that ends.
	if aged {
		x.mu.Lock()
		x.period = previous
		x.mu.Unlock()
	}
	return plan
}

// noteStored completes the plan with the pages that the file has now. It reports whether any stale
// bits are left to clear.
func (x *index) noteStored(plan []recordChange) (clears bool) {
	for n := range plan {
		next := &plan[n]
		x.mu.Lock()
		_, next.paged = x.coverageOf(next.record.extent)
		for _, page := range x.uncertainPages(next.record.extent) {
			next.regions &^= x.layout.regions(page)
		}
		x.mu.Unlock()
		clears = clears || next.regions != 0
	}
	return clears
}

// commitCheckpoint commits a checkpoint whose data and pages are durable.
func (x *index) commitCheckpoint(plan []recordChange) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	var batch []*record
	var slots []slot
	both := false
	for _, next := range plan {
		x.mu.Lock()
		r := next.record
		if regions := next.regions &^ r.touched; regions != 0 || r.paged != next.paged {
			both = both || r.paged != next.paged
			// From here a new writer must set the bits again, and therefore waits for x.turn.
			r.stale, r.paged = r.stale&^regions, next.paged
			r.toPageA()
			batch, slots = append(batch, r), append(slots, r.slot)
		}
		x.mu.Unlock()
	}
	if len(batch) == 0 {
		return nil
	}
	if err := x.writeSlots(slots); err != nil || !both {
		return x.mustPersist(err)
	}
	x.mu.Lock()
	for n, r := range batch {
		r.counter++
		slots[n].counter++
	}
	x.mu.Unlock()
	return x.mustPersist(x.writeSlots(slots))
}

// mustPersist ends the instance after any error, because memory is already ahead of the file.
func (x *index) mustPersist(err error) error {
	if err == nil {
		return nil
	}
	return x.failed(fmt.Errorf("%w: %w", errSync, err))
}
