package image

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"time"

	fillmark "github.com/gabion-storage/gabion/internal/base/fill"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the steps that give an image all its blocks; see PREALLOCATION.md.

// preallocationMark is above the high-water mark, so that the planner makes room if it can.
const preallocationMark = fillmark.HighWater + fillmark.Margin

// preallocationRequest is the arguments of one step; see Disk.Preallocate.
type preallocationRequest struct {
	version      block.Version
	size         int64
	takeSpace    bool
	placed       func() []block.RunIndex
	unshareBelow func(block.VolumeID) float64
}

// preallocator takes one step.
type preallocator struct {
	*plain       // set by run
	backlog      *backlog
	unshareBelow func(block.VolumeID) float64
	due, recount bool
}

// plan returns the next step, and reports whether that needs the image. One step runs at a time.
func (b *backlog) plan(d *device, e *volumeEntry, r preallocationRequest) (step preallocator, due bool) {
	if b.stepState == nil {
		b.stepState = new(stepState)
	}
	if r.version != b.version {
		b.place(r.version, d.geometry, r.placed())
	}
	b.takeSpace = r.takeSpace
	missing := max(0, cmp.Or(r.size, math.MaxInt64)-b.Progress().Reserved)
	room := min(d.geometry.ExtentSize, missing) + pieceSize
	b.resume(&b.postponed, func() bool {
		return b.mayBeWritten(e.written.Load()) || r.takeSpace && d.space.fitsBelow(room, preallocationMark)
	})
	b.resume(&b.shared, func() bool { return b.mayUnshare(d, e.id, room, r.unshareBelow) })
	step = preallocator{backlog: b, unshareBelow: r.unshareBelow, due: b.due(&e.reflinks), recount: b.recountDue(e.written.Load())}
	return step, step.due || step.recount || b.hasShared()
}

// run takes the step on the open image, and reports whether it found work.
func (i *preallocator) run(image *plain) (worked bool, err error) {
	if i.plain = image; !i.preallocated.Load() {
		return false, nil
	}
	if i.recount {
		i.recountBlank()
	}
	if i.due {
		return true, i.index.holdExtents(i.preallocateNext)
	}
	return i.reviewShared()
}

// preallocateNext takes one step. The caller holds the extents.
func (i *preallocator) preallocateNext() (err error) {
	x, b := i.index, i.backlog
	off, unexamined := b.next(x.geometry, i.Size())
	e := x.geometry.Extent(off)
	extent := x.rangeOf(e).Clip(grid.Range{End: i.Size()})
	switch {
	case extent.Len() <= 0 || !x.present(e) || x.moving(e):
		b.record(e, progress{})
		b.finish(x.rangeOf(e))
	case len(b.placed.Within(grid.Ranges{extent})) == 0:
		b.record(e, progress{})
		b.finish(extent)
		err = i.releaseExtent(e, extent)
	case unexamined:
		err = i.reserveExtent(e, extent)
	default:
		err = i.writeNextPiece(e, extent, off)
	}
	if errors.Is(err, block.ErrNoSpace) && i.disk.Err() == nil {
		b.postpone(extent)
		b.postponedAt = time.Now()
		if _, refused := errors.AsType[*vfs.OpError](err); refused {
			return err // statfs may still show room, as under a quota, so the next step would resume it
		}
		return nil
	}
	if err != nil {
		b.examine(extent)
	}
	return err
}

// reserveExtent allocates the holes of an extent, and schedules the writes that it needs.
func (i *preallocator) reserveExtent(e block.ExtentIndex, extent grid.Range) error {
	m, err := i.measureExtent(e, extent)
	if err == nil {
		err = i.reserveSums(extent)
	}
	if err != nil || progressOf(i.withoutPostponed(m, extent)).Ready == extent.Len() {
		return err
	}
	i.backlog.schedule(extent)
	file, ok := i.img.(vfs.Preallocator)
	if !ok || len(m.holes) == 0 {
		return nil
	}
	err = i.usingSpace(m.holes.Size(), func() error { return i.inSteps(extent.Off, extent.Len(), file.Allocate) })
	if err != nil && !errors.Is(err, block.ErrUnsupported) { // the zeros then take the space
		return i.disk.failOnIOError(err)
	}
	_, err = i.measureExtent(e, extent)
	return err
}

// reserveSums allocates an extent's pages of head.sum, even while checksums are off.
func (i *preallocator) reserveSums(extent grid.Range) error {
	s := i.sums
	f, err := s.createForReserve()
	file, ok := f.(vfs.Preallocator)
	if err != nil || !ok {
		return i.disk.failOnIOError(err)
	}
	pages := grid.Range{Off: s.layout.page(extent.Off) * pageSize, End: (s.layout.page(extent.End-1) + 1) * pageSize}
	if mapped, err := f.Mapped(pages.Off, pages.Len()); err != nil || mapped {
		return err
	}
	err = i.usingSpace(pages.Len(), func() error { return file.Allocate(pages.Off, pages.Len()) })
	if errors.Is(err, block.ErrUnsupported) {
		return nil
	}
	return i.disk.failOnIOError(err)
}

// releaseExtent frees an extent that was never written, and belongs to other disks. A seal finds
// only the written ones.
func (i *preallocator) releaseExtent(e block.ExtentIndex, extent grid.Range) error {
	if m, err := i.mapSpace(extent); err != nil || m.holes.Size() == extent.Len() {
		return err
	}
	return i.index.withoutWrites(extent, func() error {
		unused, err := i.index.extentsWhere([]block.ExtentIndex{e}, func(r slot) bool { return r.flags&^summed == present })
		if err != nil || len(unused) == 0 {
			return err
		}
		return i.disk.failOnIOError(i.trim(extent.Off, extent.Len()))
	})
}

// measureExtent records an extent's progress.
func (i *preallocator) measureExtent(e block.ExtentIndex, extent grid.Range) (spaceMap, error) {
	m, err := i.mapSpace(extent)
	if err == nil {
		p := progressOf(m)
		p.Blank = i.blankIn(extent).Without(m.holes).Without(m.shared).Size()
		i.backlog.record(e, p)
	}
	return m, err
}

// usingSpace calls use, which takes n bytes of the disk, if the step may take that much.
func (i *preallocator) usingSpace(n int64, use func() error) error {
	if n > 0 && (!i.backlog.takeSpace || !i.disk.space.takeBelow(n, preallocationMark)) {
		return fmt.Errorf("disk %s: %w", i.disk.name, block.ErrNoSpace)
	}
	defer i.disk.space.give(n, true)
	i.entry.written.Add(n)
	return use()
}

// writeNextPiece prepares the blocks from off on: at most one piece, and stepFragments fragments.
func (i *preallocator) writeNextPiece(e block.ExtentIndex, extent grid.Range, off int64) error {
	end, err := i.stepEnd(off, min(pieceStart(off)+pieceSize, extent.End))
	if err != nil {
		return err
	}
	m, err := i.mapSpace(grid.Range{Off: off, End: grid.Up(end)})
	m = i.withoutPostponed(m, extent)
	if err == nil && progressOf(m).Ready < m.Len() {
		err = i.usingSpace(m.Len()-progressOf(m).Reserved, func() error { return i.writePiece(m) })
	}
	if errors.Is(err, errBusy) {
		return nil // the next step tries again
	}
	if err != nil {
		return err
	}
	if i.backlog.finish(m.Range); m.End == extent.End {
		_, err = i.measureExtent(e, extent)
	}
	return err
}

func (i *preallocator) writePiece(m spaceMap) error {
	if file := i.unsharer; file != nil {
		for _, r := range m.shared {
			err := file.Unshare(r.Off, r.Len())
			if errors.Is(err, block.ErrUnsupported) {
				err = i.index.withoutWrites(m.Range, func() error { return i.rewriteShared(r) })
			}
			if errors.Is(err, block.ErrIO) && i.disk.Err() == nil {
				i.noteUnreadable(r.Off, r.Len(), err) // the blocks stay shared, and the rest goes on
			} else if err != nil {
				return err
			}
		}
	}
	if empty := m.holes.Union(m.unwritten); len(empty) > 0 {
		if err := i.index.withoutWrites(m.Range, func() error { return i.rewrite(empty, zerosIn) }); err != nil {
			return err
		}
	}
	// A client's next flush must not pay for the piece, and the pacing must see the device's speed.
	if file, ok := i.img.(vfs.Preallocator); ok && (!i.disk.direct || len(m.shared) > 0) {
		return i.disk.failOnIOError(file.WriteOut(m.Off, m.Len()))
	}
	return nil
}

// rewrite reads ranges of a piece, and writes back the blocks that pick returns. No write to them may
// run.
func (i *preallocator) rewrite(set grid.Ranges, pick func(p []byte, off int64) grid.Ranges) error {
	buf := i.disk.buffers.get()
	defer i.disk.buffers.put(buf)
	for _, r := range set {
		p := (*buf)[:r.Len()]
		if err := i.readRaw(p, r.Off); err != nil {
			return err
		}
		for _, picked := range pick(p, r.Off) {
			if err := i.writeData(p[picked.Off-r.Off:picked.End-r.Off], picked.Off); err != nil {
				return i.disk.failUnlessFull(err)
			}
		}
	}
	return nil
}

// rewriteShared makes the file system copy the blocks of a range that are still shared. It lists them
// again, so that it does not overwrite in place what a client has just written.
func (i *preallocator) rewriteShared(r grid.Range) error {
	m, err := i.mapSpace(r)
	if err != nil {
		return err
	}
	return i.rewrite(m.shared, func(p []byte, off int64) grid.Ranges { return grid.Ranges{grid.WholeBlocks(off, int64(len(p)))} })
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

func progressOf(m spaceMap) progress {
	reserved := m.Len() - m.holes.Size() - m.shared.Size()
	return progress{Reserved: reserved, Ready: reserved - m.unwritten.Size()}
}
