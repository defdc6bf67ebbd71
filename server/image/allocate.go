package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// Birth durably allocates every extent of the groups, zero-filled, at g, which must be the sealed
// generation. It is idempotent. ErrPrecondition: an extent allocated in an older generation has
// been written, and is left untouched. ErrStale: g is below the sealed generation. ErrNoSpace: no
// extent can be assumed to be allocated.
func (i *Image) Birth(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("allocate extents of volume %s at generation %d", i.name, g)
	return i.operation(what, func() error { return i.allocateRuns(g, runs) })
}

func (i *Image) allocateRuns(g block.Generation, runs []block.RunIndex) error {
	if err := i.vacate(runs); err != nil {
		return err
	}
	x := &i.index
	// One allocation or record write at a time, so that a concurrent retry sees the first call's
	// records.
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := i.sealedAt(g); err != nil {
		return err
	}
	unallocated, err := i.unallocated(g, runs)
	if err != nil {
		return err
	}
	return i.allocate(slot{flags: present, allocatedAt: g}, unallocated, len(runs))
}

// sealedAt returns an error unless g is the sealed generation. Called with index.turn held.
func (i *Image) sealedAt(g block.Generation) error {
	switch sealed := i.index.header.generation; {
	case g < sealed:
		return fmt.Errorf("%w: disk %s has seen generation %d", block.ErrStale, i.disk.name, sealed)
	case g > sealed:
		return fmt.Errorf("%w: sealed at generation %d only", block.ErrPrecondition, sealed)
	}
	return nil
}

// extents lists the groups' extents, also those beyond the volume's size, so that growing within a
// group needs no allocation.
func (i *Image) extents(runs []block.RunIndex) ([]block.ExtentIndex, error) {
	limit := i.index.geometry.Runs(i.size.Load())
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
func (i *Image) unallocated(g block.Generation, runs []block.RunIndex) ([]block.ExtentIndex, error) {
	extents, err := i.extents(runs)
	if err != nil {
		return nil, err
	}
	x := &i.index
	var list []block.ExtentIndex
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, i.disk.failUnlessFull(err)
		}
		x.mu.Lock()
		r := *x.record(e)
		x.mu.Unlock()
		switch {
		case r.flags&arriving != 0:
			return nil, fmt.Errorf("%w: extent %d is migrating from or to disk %s; the migration must finish first", block.ErrPrecondition, e, i.disk.name)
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
// records. runs is the number of extent groups that they span. Called with index.turn held.
func (i *Image) allocate(s slot, extents []block.ExtentIndex, runs int) error {
	if len(extents) == 0 {
		return nil
	}
	if slices.ContainsFunc(extents, i.index.kept) {
		return fmt.Errorf("%w: snapshots still use an extent that has just left disk %s", block.ErrUnavailable, i.disk.name)
	}
	// The index grows by at most two pages per group. No allocation starts on a full disk.
	space := int64(runs) * groupSize
	enough := i.disk.space.take(space)
	defer i.disk.space.give(space, true)
	if !enough {
		return fmt.Errorf("disk %s: %w", i.disk.name, block.ErrNoSpace)
	}
	defer i.extentsChanged(extents)
	if err := i.index.deallocate(extents); err != nil {
		return err
	}
	if err := i.blank(extents); err != nil {
		return err
	}
	if i.sums.on() {
		s.flags |= summed
	}
	for _, e := range extents {
		if err := i.sums.forget(e, s.legacy()); err != nil {
			return err
		}
	}
	return i.index.allocate(s, extents)
}

// blank durably zeroes the extents, so that a new allocation never exposes old data (H49).
func (i *Image) blank(extents []block.ExtentIndex) error {
	if i.logged != nil {
		return i.logged.mask(extents)
	}
	size, extent := i.size.Load(), i.index.geometry.ExtentSize
	for first, last := range ranges(extents) {
		start, end := int64(first)*extent, min(size, (int64(last)+1)*extent)
		if end <= start {
			continue // beyond the size: nothing was ever written there
		}
		if err := i.extend(end, end); err != nil {
			return err
		}
		at, err := i.seekData(start, end)
		if err == nil && at == end {
			continue
		}
		if err == nil {
			i.punched = true
			err = i.trim(start, end-start)
		}
		if err != nil {
			return i.disk.failUnlessFull(err)
		}
	}
	if !i.punched {
		return nil
	}
	if err := i.syncAll(); err != nil {
		return err
	}
	i.punched = false
	return nil
}

// ranges yields the first and last extent of each consecutive range.
func ranges(extents []block.ExtentIndex) func(yield func(first, last block.ExtentIndex) bool) {
	return func(yield func(first, last block.ExtentIndex) bool) {
		for a := 0; a < len(extents); {
			b := a
			for b+1 < len(extents) && extents[b+1] == extents[b]+1 {
				b++
			}
			if !yield(extents[a], extents[b]) {
				return
			}
			a = b + 1
		}
	}
}

// allocate writes both slots of each record, with s as the template. Called with turn held.
func (x *index) allocate(s slot, extents []block.ExtentIndex) error {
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
