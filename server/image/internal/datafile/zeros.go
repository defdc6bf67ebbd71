package datafile

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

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
