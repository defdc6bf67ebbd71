package upkeep

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the steps that give an image all its blocks; see PREALLOCATION.md.

// preallocationMark is above the high-water mark, so that the planner makes room if it can.
const preallocationMark = fillmark.HighWater + fillmark.Margin

// PreallocationRequest is the arguments of one step; see Disk.Preallocate.
type PreallocationRequest struct {
	Version      block.Version
	Size         int64
	TakeSpace    bool
	Placed       func() []block.GroupIndex
	UnshareBelow func(block.VolumeID) float64
}

// Preallocator takes one step.
type Preallocator struct {
	*plain.Image // set by Run
	backlog      *Backlog
	unshareBelow func(block.VolumeID) float64
	due, recount bool
}

// Plan returns the next step, and reports whether that needs the image. One step runs at a time.
func (b *Backlog) Plan(d *device.Device, e *volume.Entry, r PreallocationRequest) (step Preallocator, due bool) {
	if b.stepState == nil {
		b.stepState = new(stepState)
	}
	if r.Version != b.version {
		b.place(r.Version, d.Geometry, r.Placed())
	}
	b.takeSpace = r.TakeSpace
	missing := max(0, cmp.Or(r.Size, math.MaxInt64)-b.Progress().Reserved)
	room := min(d.Geometry.ExtentSize, missing) + pieceSize
	b.resume(&b.postponed, func() bool {
		return b.mayBeWritten(e.Written.Load()) || r.TakeSpace && d.Space.FitsBelow(room, preallocationMark)
	})
	b.resume(&b.shared, func() bool { return b.mayUnshare(d, e.ID, room, r.UnshareBelow) })
	step = Preallocator{backlog: b, unshareBelow: r.UnshareBelow, due: b.due(&e.Reflinks), recount: b.recountDue(e.Written.Load())}
	return step, step.due || step.recount || len(b.shared) > 0
}

// Run takes the step on the open image, and reports whether it found work.
func (pa *Preallocator) Run(image *plain.Image) (worked bool, err error) {
	if pa.Image = image; !pa.Preallocated.Load() {
		return false, nil
	}
	if pa.recount {
		pa.recountBlank()
	}
	if pa.due {
		return true, pa.Index.HoldExtents(pa.preallocateNext)
	}
	return pa.reviewShared()
}

// preallocateNext takes one step. The caller holds the extents.
func (pa *Preallocator) preallocateNext() (err error) {
	x, b := pa.Index, pa.backlog
	off, unexamined := b.next(x.Geometry, pa.Size())
	e := x.Geometry.Extent(off)
	extent := x.RangeOf(e).Clip(grid.Range{End: pa.Size()})
	switch {
	case extent.Len() <= 0 || !x.Present(e) || x.Moving(e):
		b.record(e, Progress{})
		b.finish(x.RangeOf(e))
	case len(b.placed.Within(grid.Ranges{extent})) == 0:
		b.record(e, Progress{})
		b.finish(extent)
		err = pa.releaseExtent(e, extent)
	case unexamined:
		err = pa.reserveExtent(e, extent)
	default:
		err = pa.writeNextPiece(e, extent, off)
	}
	if errors.Is(err, block.ErrNoSpace) && pa.Disk.Err() == nil {
		b.finish(extent)
		b.postponed, b.postponedAt = b.postponed.Union(grid.Ranges{extent}), time.Now()
		if _, refused := errors.AsType[*vfs.OpError](err); refused {
			return err // statfs may still show room, as under a quota, so the next step would resume it
		}
		return nil
	}
	if err != nil {
		b.Examine(extent)
	}
	return err
}

// reserveExtent allocates the holes of an extent, and schedules the writes that it needs.
func (pa *Preallocator) reserveExtent(e block.ExtentIndex, extent grid.Range) error {
	m, err := pa.measureExtent(e, extent)
	if err == nil {
		err = pa.reserveSums(extent)
	}
	if err != nil || progressOf(pa.withoutPostponed(m, extent)).Ready == extent.Len() {
		return err
	}
	pa.backlog.unwritten = pa.backlog.unwritten.Union(grid.Ranges{extent})
	if len(m.Holes) == 0 {
		return nil
	}
	err = pa.usingSpace(m.Holes.Size(), func() error { return pa.Data.InSteps(extent.Off, extent.Len(), pa.Data.Raw.Allocate) })
	if err != nil && !errors.Is(err, block.ErrUnsupported) { // the zeros then take the space
		return pa.Disk.FailOnIOError(err)
	}
	_, err = pa.measureExtent(e, extent)
	return err
}

// reserveSums allocates an extent's pages of head.sum, even while checksums are off.
func (pa *Preallocator) reserveSums(extent grid.Range) error {
	s := pa.Sums
	f, err := s.CreateForReserve()
	if err != nil {
		return pa.Disk.FailOnIOError(err)
	}
	pages := grid.Range{Off: s.Layout.Page(extent.Off) * index.PageSize, End: (s.Layout.Page(extent.End-1) + 1) * index.PageSize}
	if mapped, err := f.Mapped(pages.Off, pages.Len()); err != nil || mapped {
		return err
	}
	err = pa.usingSpace(pages.Len(), func() error { return f.Allocate(pages.Off, pages.Len()) })
	return pa.Disk.FailOnIOError(device.Unless(err, block.ErrUnsupported))
}

// releaseExtent frees an extent that was never written, and belongs to other disks. A seal finds
// only the written ones.
func (pa *Preallocator) releaseExtent(e block.ExtentIndex, extent grid.Range) error {
	if m, err := pa.Data.MapSpace(extent); err != nil || m.Holes.Size() == extent.Len() {
		return err
	}
	return pa.Index.WithoutWrites(extent, func() error {
		unused, err := pa.Index.ExtentsWhere([]block.ExtentIndex{e}, func(r index.Slot) bool { return r.Flags&^index.Summed == index.Present })
		if err != nil || len(unused) == 0 {
			return err
		}
		return pa.Disk.FailOnIOError(pa.Data.Trim(extent.Off, extent.Len()))
	})
}

// measureExtent records an extent's progress.
func (pa *Preallocator) measureExtent(e block.ExtentIndex, extent grid.Range) (datafile.SpaceMap, error) {
	m, err := pa.Data.MapSpace(extent)
	if err == nil {
		p := progressOf(m)
		p.Blank = pa.BlankIn(extent).Without(m.Holes).Without(m.Shared).Size()
		pa.backlog.record(e, p)
	}
	return m, err
}

// usingSpace calls use, which takes n bytes of the disk, if the step may take that much.
func (pa *Preallocator) usingSpace(n int64, use func() error) error {
	if n > 0 && (!pa.backlog.takeSpace || !pa.Disk.Space.TakeBelow(n, preallocationMark)) {
		return fmt.Errorf("disk %s: %w", pa.Disk.Name, block.ErrNoSpace)
	}
	defer pa.Disk.Space.Give(n, true)
	pa.Entry.Written.Add(n)
	return use()
}

// writeNextPiece prepares the blocks from off on: at most one piece, and one step's fragments.
func (pa *Preallocator) writeNextPiece(e block.ExtentIndex, extent grid.Range, off int64) error {
	end, err := pa.Data.StepEnd(off, min(pieceStart(off)+pieceSize, extent.End))
	if err != nil {
		return err
	}
	m, err := pa.Data.MapSpace(grid.Range{Off: off, End: grid.Up(end)})
	m = pa.withoutPostponed(m, extent)
	if err == nil && progressOf(m).Ready < m.Len() {
		err = pa.usingSpace(m.Len()-progressOf(m).Reserved, func() error { return pa.writePiece(m) })
	}
	if errors.Is(err, index.ErrBusy) {
		return nil // the next step tries again
	}
	if err != nil {
		return err
	}
	if pa.backlog.finish(m.Range); m.End == extent.End {
		_, err = pa.measureExtent(e, extent)
	}
	return err
}

func (pa *Preallocator) writePiece(m datafile.SpaceMap) error {
	if pa.Disk.Reflink {
		for _, r := range m.Shared {
			err := pa.Data.Raw.Unshare(r.Off, r.Len())
			if errors.Is(err, block.ErrUnsupported) {
				err = pa.Index.WithoutWrites(m.Range, func() error { return pa.rewriteShared(r) })
			}
			if errors.Is(err, block.ErrIO) && pa.Disk.Err() == nil {
				pa.NoteUnreadable(r.Off, r.Len(), err) // the blocks stay shared, and the rest goes on
			} else if err != nil {
				return err
			}
		}
	}
	if empty := m.Holes.Union(m.Unwritten); len(empty) > 0 {
		if err := pa.Index.WithoutWrites(m.Range, func() error { return rewrite(pa.Image, empty, zerosIn) }); err != nil {
			return err
		}
	}
	// A client's next flush must not pay for the piece, and the pacing must see the device's speed.
	if !pa.Disk.Direct || len(m.Shared) > 0 {
		return pa.Disk.FailOnIOError(pa.Data.Raw.WriteOut(m.Off, m.Len()))
	}
	return nil
}

// rewrite reads ranges of a piece, and writes back the blocks that pick returns. No write to them
// may run.
func rewrite(i *plain.Image, set grid.Ranges, pick func(p []byte, off int64) grid.Ranges) error {
	buf := i.Disk.Buffers.Get()
	defer i.Disk.Buffers.Put(buf)
	for _, r := range set {
		p := (*buf)[:r.Len()]
		if err := i.ReadRaw(p, r.Off); err != nil {
			return err
		}
		for _, picked := range pick(p, r.Off) {
			if err := i.Data.WriteData(p[picked.Off-r.Off:picked.End-r.Off], picked.Off); err != nil {
				return i.Disk.FailUnlessFull(err)
			}
		}
	}
	return nil
}

// rewriteShared makes the file system copy the blocks of a range that are still shared. It lists
// them again, so that it does not overwrite in place what a client has just written. A block whose
// last other owner goes at that moment is overwritten in place, with its own content.
func (pa *Preallocator) rewriteShared(r grid.Range) error {
	m, err := pa.Data.MapSpace(r)
	if err != nil {
		return err
	}
	return rewrite(pa.Image, m.Shared, func(p []byte, off int64) grid.Ranges { return grid.Ranges{grid.WholeBlocks(off, int64(len(p)))} })
}

// zerosIn returns the blocks of zeros in p, which was read at off.
func zerosIn(p []byte, off int64) (zeros grid.Ranges) {
	for at := 0; at < len(p); at += grid.Grain {
		if grid.AllZeros(p[at : at+grid.Grain]) {
			zeros.Add(grid.WholeBlocks(off+int64(at), grid.Grain))
		}
	}
	return zeros
}

// progressOf measures a range by its map.
func progressOf(m datafile.SpaceMap) Progress {
	reserved := m.Len() - m.Holes.Size() - m.Shared.Size()
	return Progress{Reserved: reserved, Ready: reserved - m.Unwritten.Size()}
}

// The following decides when a preallocated image copies its shared blocks; see "Preallocated images"
// in CLONES.md.

const (
	// markDelay is how long a lower mark stays in force. The disk frees a clone's blocks some time
	// after the metadata has forgotten it.
	markDelay = time.Minute
	// askEvery limits the calls of Hooks.UnshareBelow, which visits the whole family.
	askEvery = 100 * time.Millisecond
	// One review lists about reviewFragments fragments, and at most reviewExtents extents.
	reviewFragments = 1024
	reviewExtents   = 32
)

// mayUnshare reports whether the current step of a volume's preallocation may copy n shared bytes.
func (b *Backlog) mayUnshare(d *device.Device, id block.VolumeID, n int64, unshareBelow func(block.VolumeID) float64) bool {
	if now := time.Now(); now.Sub(b.askedAt) >= askEvery {
		b.askedAt = now
		if mark := unshareBelow(id); mark <= b.mark || now.Sub(b.markedAt) >= markDelay {
			b.mark, b.markedAt = mark, now
		}
	}
	return b.takeSpace && d.Space.FitsBelow(n, min(b.mark, preallocationMark))
}

// withoutPostponed takes the shared blocks out of a map of a part of an extent, if their copy must
// wait.
func (pa *Preallocator) withoutPostponed(m datafile.SpaceMap, extent grid.Range) datafile.SpaceMap {
	if len(m.Shared) > 0 && !pa.backlog.mayUnshare(pa.Disk, pa.ID, min(m.Shared.Size(), pieceSize), pa.unshareBelow) {
		pa.backlog.shared = pa.backlog.shared.Union(grid.Ranges{extent})
		m.Shared = nil
	}
	return m
}

// reviewShared measures the next few extents whose unsharing is postponed, and queues those that
// share nothing any more. No event tells when the file system has freed a clone.
func (pa *Preallocator) reviewShared() (released bool, err error) {
	x, b := pa.Index, pa.backlog
	for extents, fragments := 0, 0; extents < reviewExtents && fragments < reviewFragments; extents++ {
		off, found := b.nextShared()
		if !found && extents == 0 {
			off, found = b.nextShared()
		}
		if !found {
			break
		}
		e := x.Geometry.Extent(off)
		b.reviewed = x.RangeOf(e).End
		m, err := pa.measureExtent(e, x.RangeOf(e).Clip(grid.Range{End: pa.Size()}))
		if err != nil {
			return false, err
		}
		if fragments += m.Fragments; len(m.Shared) == 0 {
			b.Examine(x.RangeOf(e))
			released, b.markedAt = true, time.Now() // the file system may be freeing more
		}
	}
	return released, nil
}

// nextShared returns where the review continues. After the end of the list, it starts over.
func (b *Backlog) nextShared() (off int64, found bool) {
	for _, r := range b.shared {
		if r.End > b.reviewed {
			return max(r.Off, b.reviewed), true
		}
	}
	b.reviewed = 0
	return 0, false
}
