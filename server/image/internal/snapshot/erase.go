package snapshot

import (
	"cmp"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
)

// This file executes the trims of a base; see "Trims" in SNAPSHOTS.md.

// stepsPerWindow keeps the records of a hand-over well below the space of one step.
const stepsPerWindow = chain.MaxHandOver / device.MaxLoan

// erasure is one pass over a trim of a base.
type erasure struct {
	image   *SourceImage
	request *block.IO
	rest    grid.Range
}

// EraseInSteps executes a trim of blocks that may need a save.
func (i *SourceImage) EraseInSteps(w *block.IO) error {
	if e, ok := i.Index.Absent(w.Offset, w.Length); !ok {
		return i.Index.ErrNoRecord(e)
	}
	e := erasure{i, w, grid.Range{Off: w.Offset, End: w.Offset + w.Length}}
	err := e.run(e.withRoom, e.moveNext)
	if !errors.Is(err, block.ErrNoSpace) || i.Disk.Err() != nil {
		return err
	}
	if first := e; !i.Preallocated.Load() {
		if err := first.run(i.WithLoan, first.freeNext); err != nil {
			return err
		}
	}
	return e.run(i.WithLoan, e.moveNext)
}

// run calls next until the pass is complete. provide finds the space for each call.
func (e *erasure) run(provide func(device.LimitedWork) error, next device.LimitedWork) (err error) {
	for err == nil && e.rest.Len() > 0 {
		err = provide(next)
	}
	return err
}

// withRoom is WithLoan for a disk that is not full.
func (e *erasure) withRoom(work device.LimitedWork) error {
	if e.image.Disk.Room(min(e.rest.Len(), device.MaxLoan)) != nil {
		return work(0)
	}
	return work(device.MaxLoan)
}

// window returns up to size bytes from the next data on, and their blocks that snapshots need.
func (e *erasure) window(size int64) (window grid.Range, needed grid.Ranges, err error) {
	i := e.image
	data, err := i.Data.SeekData(i.SkipBlank(e.rest.Off, e.rest.End), e.rest.End)
	if err != nil {
		return window, nil, i.Disk.FailUnlessFull(err)
	}
	if window = e.rest.Clip(grid.Range{Off: data, End: (data/size + 1) * size}); window.Len() == 0 {
		return window, nil, nil
	}
	needed, err = i.BaseChain().Chain.Needed(grid.WholeBlocks(window.Off, window.Len()))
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
	window, needed, err := e.window(stepsPerWindow * cmp.Or(limit, device.MaxLoan))
	switch {
	case err != nil:
		return err
	case len(needed) == 0:
		return e.moveUpTo(window.End, nil)
	case limit == 0:
		return e.image.Disk.ErrNoLoan()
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
	if i.Preallocated.Load() { // zeros take no space in a log, so they keep theirs
		if err = i.Preserve(chain.Change{Ranges: blocks}); err == nil {
			released, err = i.BaseChain().Chain.InLogs(released)
		}
	} else if e.request.Length >= plain.MinPunch {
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
	return e.image.ErasePart(&part, released)
}

// WithLoan runs work with as much of the reserve as the disk can spare.
func (i *SourceImage) WithLoan(work device.LimitedWork) error {
	return i.Disk.Lend(work, i.FreeDropped)
}

// FreeDropped frees what the base's chain has given up, if there is room for its checkpoint.
func (i *SourceImage) FreeDropped() error {
	if err := i.BaseChain().Chain.Commit(i.AsBase()); !errors.Is(err, block.ErrNoSpace) {
		return i.Disk.FailOnIOError(err)
	}
	return i.Disk.Err()
}
