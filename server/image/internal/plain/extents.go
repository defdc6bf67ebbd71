package plain

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has the hooks by which the data follows the extents of the index.

// Extend durably extends head.img to size bytes, or to at least need bytes if size exceeds the file
// system's limit.
func (i *Image) Extend(size, need int64, beforeGrowth func() error) error {
	if size <= i.fileSize {
		return nil
	}
	if err := beforeGrowth(); err != nil {
		return err
	}
	err := i.Data.Raw.Truncate(size)
	if errors.Is(err, block.ErrTooLarge) {
		if size = need; size <= i.fileSize {
			return nil
		}
		if err = i.Data.Raw.Truncate(size); errors.Is(err, block.ErrTooLarge) {
			return fmt.Errorf("%w; the file system of disk %s limits the file size: use XFS", err, i.Disk.Name)
		}
	}
	if err != nil {
		return i.Disk.FailUnlessFull(err)
	}
	if err := i.syncAll(); err != nil {
		return err
	}
	i.fileSize = size
	return nil
}

// Blank durably zeroes extents, and discards their checksums.
func (i *Image) Blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error) {
	if err := i.zeroExtents(extents, beforeGrowth); err != nil {
		return false, err
	}
	summed = i.Sums.On()
	for _, e := range extents {
		if err := i.Sums.Forget(e, written && !summed); err != nil {
			return false, err
		}
	}
	return summed, nil
}

// zeroExtents durably zeroes the extents, so that a new allocation never exposes old data (H49).
func (i *Image) zeroExtents(extents []block.ExtentIndex, beforeGrowth func() error) error {
	size, extent := i.Size(), i.Index.Geometry.ExtentSize
	for first, last := range ranges(extents) {
		start, end := int64(first)*extent, min(size, (int64(last)+1)*extent)
		if end <= start {
			continue // beyond the size: nothing was ever written there
		}
		if err := i.Extend(end, end, beforeGrowth); err != nil {
			return err
		}
		at, err := i.Data.SeekData(start, end)
		if err == nil && at == end {
			continue
		}
		if err == nil {
			i.punched.Store(true)
			err = i.Data.Trim(start, end-start)
		}
		if err != nil {
			return i.Disk.FailUnlessFull(err)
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

// FreeAll durably releases the space of extents that are being removed.
func (i *Image) FreeAll(extents []block.ExtentIndex) error {
	began := time.Now()
	for _, e := range extents {
		if err := errors.Join(i.Sums.Forget(e, false), i.free(e)); err != nil {
			return i.Disk.FailUnlessFull(err)
		}
		i.Disk.Advanced(began)
	}
	return i.syncAll()
}

// free releases the space of an extent that is being removed. Its record keeps Allocate away, and
// the index's hold on the extents keeps Arrive and Restore away.
func (i *Image) free(e block.ExtentIndex) error {
	extent := i.Index.Geometry.ExtentSize
	start, end := int64(e)*extent, min(i.Size(), (int64(e)+1)*extent)
	if end <= start {
		return nil
	}
	err := i.Data.Trim(start, end-start)
	if err != nil {
		i.punched.Store(true) // the holes punched so far will not be synced
	}
	return err
}

// TakesNoSpace reports whether no block of an extent group is known to be allocated.
func (i *Image) TakesNoSpace(group block.GroupIndex) bool {
	size := i.Index.Geometry.GroupSize()
	off := int64(group) * size
	if off >= i.Size() {
		return true
	}
	list, err := i.Data.NextFragments(off, min(off+size, i.Size()))
	return err != nil || len(list) == 0
}

// ExtentsChanged queues extents that the image has gained or lost.
func (i *Image) ExtentsChanged(extents []block.ExtentIndex) {
	for first, last := range ranges(extents) {
		i.Entry.Examine(grid.Range{Off: i.Index.RangeOf(first).Off, End: i.Index.RangeOf(last).End})
	}
}

// DropSums discards the checksums of an extent.
func (i *Image) DropSums(e block.ExtentIndex) error {
	defer i.Entry.Examine(i.Index.RangeOf(e)) // to reserve its pages again
	return i.Sums.Forget(e, true)
}

// FreeRange counts as a write, so that a snapshot which comes to read the hole makes it durable.
func (i *Image) FreeRange(r grid.Range) error {
	if hole, _ := datafile.IsHole(i.Data.Raw, r.Off, r.Len()); hole {
		// A reserved block counts as a hole until it is written.
		if reserved, _ := datafile.FragmentsUpTo(1, i.Data.Raw, r.Off, r.End); len(reserved) == 0 {
			return nil
		}
	}
	defer i.WriteCount.NoteWrite()
	return i.Data.Trim(r.Off, r.Len())
}

// DropRecord removes an extent whose data was freed. The caller holds the extents.
func (i *Image) DropRecord(e block.ExtentIndex) error {
	if err := i.syncAll(); err != nil {
		return err
	}
	return i.Index.Drop(e, func() error { return i.Sums.Forget(e, false) })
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
