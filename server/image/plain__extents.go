package image

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has the hooks by which the data follows the extents of the index.

// extend durably extends head.img to size bytes, or to at least need bytes if size exceeds the file
// system's limit.
func (i *plain) extend(size, need int64, beforeGrowth func() error) error {
	if size <= i.fileSize {
		return nil
	}
	if err := beforeGrowth(); err != nil {
		return err
	}
	err := i.img.Truncate(size)
	if errors.Is(err, block.ErrTooLarge) {
		if size = need; size <= i.fileSize {
			return nil
		}
		if err = i.img.Truncate(size); errors.Is(err, block.ErrTooLarge) {
			return fmt.Errorf("%w; the file system of disk %s limits the file size: use XFS", err, i.disk.name)
		}
	}
	if err != nil {
		return i.disk.failUnlessFull(err)
	}
	if err := i.syncAll(); err != nil {
		return err
	}
	i.fileSize = size
	return nil
}

// blank durably zeroes extents, and discards their checksums.
func (i *plain) blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error) {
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
func (i *plain) zeroExtents(extents []block.ExtentIndex, beforeGrowth func() error) error {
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

// freeAll durably releases the space of extents that are being removed.
func (i *plain) freeAll(extents []block.ExtentIndex) error {
	began := time.Now()
	for _, e := range extents {
		if err := errors.Join(i.sums.forget(e, false), i.free(e)); err != nil {
			return i.disk.failUnlessFull(err)
		}
		i.disk.queue.advanced(began)
	}
	return i.syncAll()
}

// free releases the space of an extent that is being removed. Its record keeps Birth away, and the
// index's hold on the extents keeps Arrive and Restore away.
func (i *plain) free(e block.ExtentIndex) error {
	extent := i.index.geometry.ExtentSize
	start, end := int64(e)*extent, min(i.Size(), (int64(e)+1)*extent)
	if end <= start {
		return nil
	}
	err := i.trim(start, end-start)
	if err != nil {
		i.punched.Store(true) // the holes punched so far will not be synced
	}
	return err
}

// takesNoSpace reports whether no block of an extent group is known to be allocated.
func (i *plain) takesNoSpace(run block.RunIndex) bool {
	size := i.index.geometry.RunSize()
	off := int64(run) * size
	if off >= i.Size() {
		return true
	}
	list, err := i.nextFragments(off, min(off+size, i.Size()))
	return err != nil || len(list) == 0
}

// extentsChanged queues extents that the image has gained or lost.
func (i *plain) extentsChanged(extents []block.ExtentIndex) {
	for first, last := range ranges(extents) {
		i.entry.watcher.examine(grid.Range{Off: i.index.rangeOf(first).Off, End: i.index.rangeOf(last).End})
	}
}

// dropSums discards the checksums of an extent.
func (i *plain) dropSums(e block.ExtentIndex) error {
	defer i.entry.watcher.examine(i.index.rangeOf(e)) // to reserve its pages again
	return i.sums.forget(e, true)
}

// freeRange counts as a write, so that a snapshot which comes to read the hole makes it durable.
func (i *plain) freeRange(r grid.Range) error {
	if hole, _ := isHole(i.img, r.Off, r.Len()); hole {
		// A reserved block counts as a hole until it is written.
		if reserved, _ := fragmentsUpTo(1, i.img, r.Off, r.End); len(reserved) == 0 {
			return nil
		}
	}
	defer i.index.noteWrite()
	return i.trim(r.Off, r.Len())
}

// dropRecord removes an extent whose data was freed. The caller holds the extents.
func (i *plain) dropRecord(e block.ExtentIndex) error {
	if err := i.syncAll(); err != nil {
		return err
	}
	return i.index.drop(e, func() error { return i.sums.forget(e, false) })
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
