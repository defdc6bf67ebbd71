package image

import (
	"cmp"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file executes trims, and the zeroing that may punch holes; see "Trims" in SNAPSHOTS.md.

const (
	// minPunch is the shortest trim that always makes a hole, in bytes. Shorter ones write zeros, so
	// that small trims do not fragment the file.
	minPunch = 16 << 10
	// stepsPerWindow keeps the records of a hand-over well below the space of one step.
	stepsPerWindow = chain.MaxHandOver / maxLoan
)

// erasure is one pass over a trim of a base.
type erasure struct {
	image   *Image
	request *block.IO
	rest    grid.Range
}

// eraseInSteps executes a trim of blocks that may need a save.
func (i *Image) eraseInSteps(w *block.IO) error {
	if e, ok := i.index.absent(w.Offset, w.Length); !ok {
		return i.index.errNoRecord(e)
	}
	e := erasure{i, w, grid.Range{Off: w.Offset, End: w.Offset + w.Length}}
	err := e.run(e.withRoom, e.moveNext)
	if !errors.Is(err, block.ErrNoSpace) || i.disk.Err() != nil {
		return err
	}
	if first := e; !i.preallocated.Load() {
		if err := first.run(i.withLoan, first.freeNext); err != nil {
			return err
		}
	}
	return e.run(i.withLoan, e.moveNext)
}

// run calls next until the pass is complete. provide finds the space for each call.
func (e *erasure) run(provide func(limitedWork) error, next limitedWork) (err error) {
	for err == nil && e.rest.Len() > 0 {
		err = provide(next)
	}
	return err
}

// withRoom is withLoan for a disk that is not full.
func (e *erasure) withRoom(work limitedWork) error {
	if e.image.disk.room(min(e.rest.Len(), maxLoan)) != nil {
		return work(0)
	}
	return work(maxLoan)
}

// window returns up to size bytes from the next data on, and their blocks that snapshots need.
func (e *erasure) window(size int64) (window grid.Range, needed grid.Ranges, err error) {
	i := e.image
	data, err := i.seekData(i.skipBlank(e.rest.Off, e.rest.End), e.rest.End)
	if err != nil {
		return window, nil, i.disk.failUnlessFull(err)
	}
	if window = e.rest.Clip(grid.Range{Off: data, End: (data/size + 1) * size}); window.Len() == 0 {
		return window, nil, nil
	}
	needed, err = i.history().chain.Needed(grid.WholeBlocks(window.Off, window.Len()))
	return window, needed, err
}

// freeNext frees the blocks of a window that no snapshot needs.
func (e *erasure) freeNext(int64) error {
	window, needed, err := e.window(chain.MaxHandOver)
	for unneeded := (grid.Ranges{window}).Without(needed); err == nil && len(unneeded) > 0; unneeded = unneeded[1:] {
		err = e.erase(unneeded[0], unneeded[:1])
	}
	e.rest.Off = window.End
	return err
}

// moveNext erases a window, and gives the snapshots the blocks that they need of it.
func (e *erasure) moveNext(limit int64) error {
	window, needed, err := e.window(stepsPerWindow * cmp.Or(limit, maxLoan))
	switch {
	case err != nil:
		return err
	case len(needed) == 0:
		return e.moveUpTo(window.End, nil)
	case limit == 0:
		return e.image.disk.errNoLoan()
	}
	if err := e.image.handOver(grid.Range{Off: grid.Up(window.Off), End: grid.Down(window.End)}); err != nil {
		return err
	}
	for step := range window.Split(limit) {
		if err := e.moveUpTo(step.End, needed); err != nil {
			return err
		}
	}
	return nil
}

// moveUpTo erases the start of the rest. The needed blocks lose their space to the snapshots.
func (e *erasure) moveUpTo(end int64, needed grid.Ranges) (err error) {
	i, step := e.image, grid.Range{Off: e.rest.Off, End: end}
	blocks := grid.Ranges{grid.WholeBlocks(step.Off, step.Len())}
	released := blocks.Within(needed)
	if i.preallocated.Load() { // zeros take no space in a log, so they keep theirs
		if err = i.preserve(chain.Change{Ranges: blocks}); err == nil {
			released, err = i.history().chain.InLogs(released)
		}
	} else if e.request.Length >= minPunch {
		released = blocks
	}
	if err == nil {
		err = e.erase(step, released)
	}
	if err == nil {
		e.rest.Off = end
	}
	return err
}

func (e *erasure) erase(r grid.Range, released grid.Ranges) error {
	part := *e.request
	part.Offset, part.Length = r.Off, r.Len()
	return e.image.writePlain(&part, released)
}

// erase zeroes a prepared range. Released and shared blocks become holes, because another file now
// has their space.
func (i *Image) erase(r grid.Range, released grid.Ranges) error {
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
		defer i.backlog.examine(grid.WholeBlocks(r.Off, r.Len()))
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
func (i *Image) zeroOnce(r grid.Range) error {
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
