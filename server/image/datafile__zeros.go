package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// trim zeroes a range, by punching a hole where possible.
func (f *dataFile) trim(off, length int64) error {
	err := f.inSteps(off, length, f.img.PunchHole)
	if errors.Is(err, block.ErrUnsupported) {
		f.dev.trimsWritten.Add(1)
		return f.zeroAllocated(off, length)
	}
	return err
}

// zeroAllocated writes zeros over a range, skipping holes.
func (f *dataFile) zeroAllocated(off, length int64) error {
	for end := off + length; off < end; {
		from, to, err := f.nextData(off, end)
		if err == nil {
			err = f.writeZeros(from, to-from)
		}
		if err != nil {
			return err
		}
		off = to
	}
	return nil
}

// writeZeros writes zeros over a range.
func (f *dataFile) writeZeros(off, length int64) error {
	zeros := f.dev.buffers.zeros()
	for length > 0 {
		n := min(length, int64(len(zeros))-off%grid.Grain) // the pieces after the first are aligned
		if err := f.writeData(zeros[:n], off); err != nil {
			return err
		}
		off, length = off+n, length-n
	}
	return nil
}

// zeroOwnBlocks zeroes one step. A trim holds no credit, so it must not allocate holes or replace
// shared blocks.
func (f *dataFile) zeroOwnBlocks(off, length int64) error {
	m, err := f.mapSpace(grid.WholeBlocks(off, length))
	if err != nil {
		return err
	}
	all := grid.Ranges{{Off: off, End: off + length}}
	own := all.Without(m.holes).Without(m.shared)
	for _, r := range all.Without(own) {
		if err := f.img.PunchHole(r.Off, r.Len()); err != nil {
			return err
		}
	}
	for _, r := range own {
		if err := f.img.ZeroRange(r.Off, r.Len()); err != nil {
			return err
		}
	}
	return nil
}
