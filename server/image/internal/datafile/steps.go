package datafile

import (
	"errors"
	"math"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The most that one call to the file system frees or lists; see FRAGMENTS.md.
const (
	listFragments = 64
	stepFragments = 16
	stepBytes     = 32 << 20 // of data; the kernel also has to drop its cached pages
)

// batchSteps is how many steps a long trim takes before the next one's turn. It suffices for the
// largest discard of a kernel device.
const batchSteps = 512

// FirstFragments returns up to listFragments fragments of [off, end); see vfs.BlockMap.
func FirstFragments(f vfs.File, off, end int64) ([]vfs.Fragment, error) {
	return FragmentsUpTo(listFragments, f, off, end)
}

// FragmentsUpTo is FirstFragments with another limit.
func FragmentsUpTo(limit int, f vfs.File, off, end int64) ([]vfs.Fragment, error) {
	list := make([]vfs.Fragment, limit)
	n, err := f.Fragments(list, off, end)
	return list[:n], err
}

// InSteps divides a range among calls of change, which blocks all I/O on head.img.
func (f *File) InSteps(off, length int64, change func(off, length int64) error) error {
	began, end := time.Now(), off+length
	run := func(steps int) error {
		for ; steps > 0 && off < end; steps-- {
			next, err := f.runStep(off, end, change)
			if err != nil {
				return err
			}
			f.dev.Advanced(began)
			if off = next; off < end {
				letWaitersLock()
			}
		}
		return nil
	}
	if length <= block.MaxFill {
		return run(math.MaxInt)
	}
	err := run(1) // enough for an empty range
	for err == nil && off < end {
		f.batch.Lock()
		err = run(batchSteps)
		f.batch.Unlock()
	}
	return err
}

// letWaitersLock pauses between two steps. The kernel would otherwise give the file's lock to the
// next step before a woken read has run. time.Sleep can take a millisecond, which is two steps.
func letWaitersLock() {
	pause := unix.NsecToTimespec(int64(50 * time.Microsecond))
	_ = unix.Nanosleep(&pause, nil) // a signal only shortens it
}

// runStep changes the first step of [off, end), and returns its end.
func (f *File) runStep(off, end int64, change func(off, length int64) error) (int64, error) {
	f.steps.Lock()
	defer f.steps.Unlock()
	next, err := f.StepEnd(off, end)
	if err != nil {
		return off, err
	}
	return next, change(off, next-off)
}

// StepEnd returns the end of the first step of [off, end).
func (f *File) StepEnd(off, end int64) (int64, error) {
	if end-off <= stepFragments*grid.Grain {
		return end, nil
	}
	fragments, err := FragmentsUpTo(stepFragments, f.Raw, off, end)
	if errors.Is(err, block.ErrUnsupported) {
		data, err := f.SeekData(off, end)
		return min(end, grid.Down(data)+stepBytes), err
	}
	left := int64(stepBytes)
	for n, part := range fragments {
		if part.End-part.Offset > left { // a file system frees no block that two steps divide
			return (part.Offset + left) / device.MaxFileSystemBlock * device.MaxFileSystemBlock, err
		}
		if left -= part.End - part.Offset; n == stepFragments-1 {
			return part.End, err
		}
	}
	return end, err
}

// Trim zeroes a range, by punching a hole where possible.
func (f *File) Trim(off, length int64) error {
	err := f.InSteps(off, length, f.Raw.PunchHole)
	if errors.Is(err, block.ErrUnsupported) {
		f.dev.TrimsWritten.Add(1)
		return f.ZeroAllocated(off, length)
	}
	return err
}

// ZeroAllocated writes zeros over a range, skipping holes.
func (f *File) ZeroAllocated(off, length int64) error {
	for end := off + length; off < end; {
		from, to, err := f.nextData(off, end)
		if err == nil {
			err = f.WriteZeros(from, to-from)
		}
		if err != nil {
			return err
		}
		off = to
	}
	return nil
}

// WriteZeros writes zeros over a range.
func (f *File) WriteZeros(off, length int64) error {
	zeros := f.dev.Buffers.Zeros()
	for length > 0 {
		n := min(length, int64(len(zeros))-off%grid.Grain) // the pieces after the first are aligned
		if err := f.WriteData(zeros[:n], off); err != nil {
			return err
		}
		off, length = off+n, length-n
	}
	return nil
}

// ZeroOwnBlocks zeroes one step. A trim holds no credit, so it must not allocate holes or replace
// shared blocks.
func (f *File) ZeroOwnBlocks(off, length int64) error {
	m, err := f.MapSpace(grid.WholeBlocks(off, length))
	if err != nil {
		return err
	}
	all := grid.Ranges{{Off: off, End: off + length}}
	own := all.Without(m.Holes).Without(m.Shared)
	for _, r := range all.Without(own) {
		if err := f.Raw.PunchHole(r.Off, r.Len()); err != nil {
			return err
		}
	}
	for _, r := range own {
		if err := f.Raw.ZeroRange(r.Off, r.Len()); err != nil {
			return err
		}
	}
	return nil
}
