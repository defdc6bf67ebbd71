package image

import (
	"cmp"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file executes the trims of a base; see "Trims" in SNAPSHOTS.md.

// stepsPerWindow keeps the records of a hand-over well below the space of one step.
const stepsPerWindow = chain.MaxHandOver / maxLoan

// erasure is one pass over a trim of a base.
type erasure struct {
	image   *sourceImage
	request *block.IO
	rest    grid.Range
}

// eraseInSteps executes a trim of blocks that may need a save.
func (i *sourceImage) eraseInSteps(w *block.IO) error {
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
	needed, err = i.baseChain().chain.Needed(grid.WholeBlocks(window.Off, window.Len()))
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
			released, err = i.baseChain().chain.InLogs(released)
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
	return e.image.erasePart(&part, released)
}

// withLoan runs work with as much of the reserve as the disk can spare.
func (i *sourceImage) withLoan(work limitedWork) error { return i.disk.lend(work, i.freeDropped) }

// freeDropped frees what the base's chain has given up, if there is room for its checkpoint.
func (i *sourceImage) freeDropped() error {
	if err := i.baseChain().chain.Commit(i.asBase()); !errors.Is(err, block.ErrNoSpace) {
		return i.disk.failOnIOError(err)
	}
	return i.disk.Err()
}
