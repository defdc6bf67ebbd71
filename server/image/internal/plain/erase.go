package plain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// MinPunch is the shortest trim that always makes a hole, in bytes. Shorter ones write zeros, so
// that small trims do not fragment the file.
const MinPunch = 16 << 10

// erase zeroes a prepared range. Released and shared blocks become holes, because another file now
// has their space.
func (i *Image) erase(r grid.Range, released grid.Ranges) error {
	thin := !i.Preallocated.Load()
	if thin && r.Len() >= MinPunch {
		return i.Data.Trim(r.Off, r.Len())
	}
	if i.Disk.Reflink && r.Len() <= block.MaxFill { // zeroWithoutWrites finds those of a longer range
		shared, err := chain.SharedIn(i.Data.Raw, grid.WholeBlocks(r.Off, r.Len()))
		if err != nil {
			return err
		}
		released = released.Union(shared)
	}
	if len(released) > 0 {
		defer i.Entry.Examine(grid.WholeBlocks(r.Off, r.Len()))
	}
	for _, part := range released.Within(grid.Ranges{r}) {
		if err := i.Data.Trim(part.Off, part.Len()); err != nil {
			return err
		}
	}
	if !thin {
		return i.zeroOnce(r)
	}
	if err := i.Data.ZeroAllocated(r.Off, r.Len()); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	return i.Data.Trim(r.Off, r.Len()) // some file systems need space for every overwrite
}

// zeroOnce is ZeroInPlace, except where that has just been done. A primary repeats a parked request
// on all replicas, and each repetition would make the preallocation write the range again.
func (i *Image) zeroOnce(r grid.Range) error {
	x, rest, zero := i.Index, grid.Ranges{r}, i.ZeroInPlace
	if r.Len() > block.MaxFill { // a shorter one may be a repair
		rest, zero = x.NotZeroed(r), i.zeroWithoutWrites
	}
	for _, part := range rest {
		if err := zero(part.Off, part.Len()); err != nil {
			return err
		}
	}
	x.NoteZeroed(r)
	return nil
}

// ZeroInPlace zeroes a range of a preallocated image, and keeps its space.
func (i *Image) ZeroInPlace(off, length int64) error {
	if length <= block.MaxFill {
		err := i.Data.ZeroAllocated(off, length)
		if errors.Is(err, block.ErrNoSpace) {
			return i.giveUpSpace(off, length)
		}
		return err
	}
	return i.zeroWithoutWrites(off, length)
}

// zeroWithoutWrites is ZeroInPlace for a long range, or a part of one. It punches out shared
// blocks.
func (i *Image) zeroWithoutWrites(off, length int64) error {
	whole := grid.Range{Off: off, End: off + length}
	for _, r := range (grid.Ranges{whole}).Without(i.BlankIn(whole)) {
		err := i.Data.InSteps(r.Off, r.Len(), i.Data.ZeroOwnBlocks)
		if i.Entry.Examine(r); errors.Is(err, block.ErrUnsupported) {
			err = i.Data.ZeroAllocated(r.Off, r.Len())
		}
		if errors.Is(err, block.ErrNoSpace) {
			err = i.giveUpSpace(r.Off, r.Len())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// giveUpSpace zeroes a range that cannot be zeroed in place on a full disk.
func (i *Image) giveUpSpace(off, length int64) error {
	defer i.Entry.Examine(grid.WholeBlocks(off, length))
	return i.Data.Trim(off, length)
}
