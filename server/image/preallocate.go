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

// PreallocateKey has the value "true" in the Description.Policy of a preallocated volume.
const PreallocateKey = "preallocate"

// preallocationMark is above the high-water mark, so that the planner makes room if it can.
const preallocationMark = fillmark.HighWater + fillmark.Margin

// Preallocate takes one short step towards giving a volume's image all its blocks, and reports
// whether it found work. The description replaces an older one that lacks the policy. placed lists
// the volume's extent groups on this disk in order, and is called once for each desc.Version. Work
// that needs space waits until the disk has some, and takeSpace is set. The disk's owner makes one
// call at a time.
func (d *Disk) Preallocate(desc Description, takeSpace bool, placed func() []block.RunIndex) (worked bool, err error) {
	h := d.place(desc.ID)
	b := &h.backlog
	if b.stepState == nil {
		b.stepState = new(stepState)
	}
	if desc.Version != b.version {
		b.place(desc.Version, d.geometry, placed())
	}
	b.takeSpace = takeSpace
	missing := max(0, cmp.Or(desc.Size, math.MaxInt64)-d.Preallocation(desc.ID).Reserved)
	room := min(d.geometry.ExtentSize, missing) + pieceSize
	b.resume(&b.postponed, func() bool {
		return b.mayBeWritten(h.written.Load()) || takeSpace && d.space.fitsBelow(room, preallocationMark)
	})
	b.resume(&b.shared, func() bool { return d.mayUnshare(desc.ID, room) })
	due, recount := b.due(&h.reflinks), b.recountDue(h.written.Load())
	if !due && !recount && !b.hasShared() {
		return false, nil
	}
	i, err := d.Image(desc.ID)
	if err != nil {
		return false, err
	}
	err = i.operation("preallocate volume "+i.name, func() (err error) {
		if old, _ := i.Description(); !i.preallocated.Load() && desc.Version > old.Version {
			if err := i.describe(desc); err != nil {
				return err
			}
		}
		if worked = i.preallocated.Load(); !worked {
			return nil
		}
		if recount {
			i.recountBlank()
		}
		if due {
			return i.index.holdExtents(i.preallocateNext)
		}
		worked, err = i.reviewShared()
		return err
	})
	return worked && err == nil, err
}

// adoptPolicy switches preallocation on or off.
func (i *Image) adoptPolicy(d Description) {
	on := d.preallocated() && i.img != nil
	if i.preallocated.Swap(on) != on && !i.retired() {
		i.backlog.examineAll()
	}
}

// mayShare reports whether a fill may take blocks from relatives. A preallocated image keeps its own
// blocks, but has none in a migrating extent.
func (i *Image) mayShare(off int64) bool {
	return !i.preallocated.Load() || i.index.moving(i.index.geometry.Extent(off))
}

// preallocateNext takes one step. The caller holds the extents.
func (i *Image) preallocateNext() (err error) {
	x, b := i.index, i.backlog
	off, unexamined := b.next(x.geometry, i.Size())
	e := x.geometry.Extent(off)
	extent := x.rangeOf(e).Clip(grid.Range{End: i.Size()})
	switch {
	case extent.Len() <= 0 || !x.present(e) || x.moving(e):
		b.record(e, Preallocation{})
		b.finish(x.rangeOf(e))
	case len(b.placed.Within(grid.Ranges{extent})) == 0:
		b.record(e, Preallocation{})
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
func (i *Image) reserveExtent(e block.ExtentIndex, extent grid.Range) error {
	m, err := i.measureExtent(e, extent)
	if err == nil {
		err = i.reserveSums(extent)
	}
	if err != nil || i.withoutPostponed(m, extent).progress().Ready == extent.Len() {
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
func (i *Image) reserveSums(extent grid.Range) error {
	s := i.sums
	s.creating.Lock()
	f, err := s.create()
	s.creating.Unlock()
	file, ok := f.(vfs.Preallocator)
	if err != nil || !ok {
		return i.disk.failOnIOError(err)
	}
	s.reserved.Store(true)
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
func (i *Image) releaseExtent(e block.ExtentIndex, extent grid.Range) error {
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
func (i *Image) measureExtent(e block.ExtentIndex, extent grid.Range) (spaceMap, error) {
	m, err := i.mapSpace(extent)
	if err == nil {
		p := m.progress()
		p.Blank = i.blankIn(extent).Without(m.holes).Without(m.shared).Size()
		i.backlog.record(e, p)
	}
	return m, err
}

// usingSpace calls use, which takes n bytes of the disk, if the step may take that much.
func (i *Image) usingSpace(n int64, use func() error) error {
	if n > 0 && (!i.backlog.takeSpace || !i.disk.space.takeBelow(n, preallocationMark)) {
		return fmt.Errorf("disk %s: %w", i.disk.name, block.ErrNoSpace)
	}
	defer i.disk.space.give(n, true)
	i.written.Add(n)
	return use()
}

// writeNextPiece prepares the blocks from off on: at most one piece, and stepFragments fragments.
func (i *Image) writeNextPiece(e block.ExtentIndex, extent grid.Range, off int64) error {
	end, err := i.stepEnd(off, min(pieceStart(off)+pieceSize, extent.End))
	if err != nil {
		return err
	}
	m, err := i.mapSpace(grid.Range{Off: off, End: grid.Up(end)})
	m = i.withoutPostponed(m, extent)
	if err == nil && m.progress().Ready < m.Len() {
		err = i.usingSpace(m.Len()-m.progress().Reserved, func() error { return i.writePiece(m) })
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

func (i *Image) writePiece(m spaceMap) error {
	if file := i.pieces.file; file != nil {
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
func (i *Image) rewrite(set grid.Ranges, pick func(p []byte, off int64) grid.Ranges) error {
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
func (i *Image) rewriteShared(r grid.Range) error {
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
