package image

import (
	"fmt"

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
	return i.index.birth(g, runs)
}

// blank is a hook of the index.
func (i *Image) blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error) {
	if err := i.zeroExtents(extents, beforeGrowth); err != nil {
		return false, err
	}
	summed = i.sums.on()
	for _, e := range extents {
		if err := i.sums.forget(e, written && !summed); err != nil {
			return false, err
		}
	}
	return summed, nil
}

// zeroExtents durably zeroes the extents, so that a new allocation never exposes old data (H49).
func (i *Image) zeroExtents(extents []block.ExtentIndex, beforeGrowth func() error) error {
	size, extent := i.Size(), i.index.geometry.ExtentSize
	for first, last := range ranges(extents) {
		start, end := int64(first)*extent, min(size, (int64(last)+1)*extent)
		if end <= start {
			continue // beyond the size: nothing was ever written there
		}
		if err := i.extend(end, end, beforeGrowth); err != nil {
			return err
		}
		at, err := i.seekData(start, end)
		if err == nil && at == end {
			continue
		}
		if err == nil {
			i.punched.Store(true)
			err = i.trim(start, end-start)
		}
		if err != nil {
			return i.disk.failUnlessFull(err)
		}
	}
	if !i.punched.Swap(false) { // before the sync, because a removal may set it meanwhile
		return nil
	}
	err := i.syncAll()
	if err != nil {
		i.punched.Store(true)
	}
	return err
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
