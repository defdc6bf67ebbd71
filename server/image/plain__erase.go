package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// minPunch is the shortest trim that always makes a hole, in bytes. Shorter ones write zeros, so that
// small trims do not fragment the file.
const minPunch = 16 << 10

// erase zeroes a prepared range. Released and shared blocks become holes, because another file now
// has their space.
func (i *plain) erase(r grid.Range, released grid.Ranges) error {
	thin := !i.preallocated.Load()
	if thin && r.Len() >= minPunch {
		return i.trim(r.Off, r.Len())
	}
	if i.disk.reflink && r.Len() <= block.MaxFill { // zeroWithoutWrites finds those of a longer range
		shared, err := chain.SharedIn(i.img, grid.WholeBlocks(r.Off, r.Len()))
		if err != nil {
			return err
		}
		released = released.Union(shared)
	}
	if len(released) > 0 {
		defer i.entry.watcher.examine(grid.WholeBlocks(r.Off, r.Len()))
	}
	for _, part := range released.Within(grid.Ranges{r}) {
		if err := i.trim(part.Off, part.Len()); err != nil {
			return err
		}
	}
	if !thin {
		return i.zeroOnce(r)
	}
	if err := i.zeroAllocated(r.Off, r.Len()); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	return i.trim(r.Off, r.Len()) // some file systems need space for every overwrite
}

// zeroOnce is zeroInPlace, except where that has just been done. A primary repeats a parked request
// on all replicas, and each repetition would make the preallocation write the range again.
func (i *plain) zeroOnce(r grid.Range) error {
	x, rest, zero := i.index, grid.Ranges{r}, i.zeroInPlace
	if r.Len() > block.MaxFill { // a shorter one may be a repair
		rest, zero = x.notZeroed(r), i.zeroWithoutWrites
	}
	for _, part := range rest {
		if err := zero(part.Off, part.Len()); err != nil {
			return err
		}
	}
	x.noteZeroed(r)
	return nil
}

// zeroInPlace zeroes a range of a preallocated image, and keeps its space.
func (i *plain) zeroInPlace(off, length int64) error {
	if length <= block.MaxFill {
		err := i.zeroAllocated(off, length)
		if errors.Is(err, block.ErrNoSpace) {
			return i.giveUpSpace(off, length)
		}
		return err
	}
	return i.zeroWithoutWrites(off, length)
}

// zeroWithoutWrites is zeroInPlace for a long range, or a part of one. It punches out shared blocks.
func (i *plain) zeroWithoutWrites(off, length int64) error {
	whole := grid.Range{Off: off, End: off + length}
	for _, r := range (grid.Ranges{whole}).Without(i.blankIn(whole)) {
		err := i.inSteps(r.Off, r.Len(), i.zeroOwnBlocks)
		if i.entry.watcher.examine(r); errors.Is(err, block.ErrUnsupported) {
			err = i.zeroAllocated(r.Off, r.Len())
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
func (i *plain) giveUpSpace(off, length int64) error {
	defer i.entry.watcher.examine(grid.WholeBlocks(off, length))
	return i.trim(off, length)
}
