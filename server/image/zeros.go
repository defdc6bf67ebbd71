package image

import (
	"errors"
	"io"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// hasData reports whether w is a write with a byte that is not zero. Any other write leaves holes as
// they are.
func hasData(w *block.IO) bool { return w.Op == block.OpWrite && !grid.AllZeros(w.Data) }

// trim zeroes a range, by punching a hole where possible.
func (i *Image) trim(off, length int64) error {
	err := i.inSteps(off, length, i.img.PunchHole)
	if errors.Is(err, block.ErrUnsupported) {
		i.disk.trimsWritten.Add(1)
		return i.zeroAllocated(off, length)
	}
	return err
}

// zeroAllocated writes zeros over a range, skipping holes.
func (i *Image) zeroAllocated(off, length int64) error {
	for end := off + length; off < end; {
		from, to, err := i.nextData(off, end)
		if err == nil {
			err = i.writeZeros(from, to-from)
		}
		if err != nil {
			return err
		}
		off = to
	}
	return nil
}

// nextData returns the first range with data in [off, end), or an empty range at end. It probes
// block by block, because SeekHole would walk all fragments up to the next hole of the file.
func (i *Image) nextData(off, end int64) (from, to int64, err error) {
	if from, err = i.seekData(off, end); err != nil {
		return 0, 0, err
	}
	for to = grid.Down(from) + grid.Grain; to < end; to += grid.Grain {
		if data, err := i.seekData(to, end); err != nil || data > to {
			return from, to, err
		}
	}
	return from, end, nil
}

// seekData returns the first offset with data in [off, end), or end.
func (i *Image) seekData(off, end int64) (int64, error) {
	data, err := i.img.SeekData(off)
	if errors.Is(err, io.EOF) {
		return end, nil
	}
	return min(data, end), err
}

// writeZeros writes zeros over a range.
func (i *Image) writeZeros(off, length int64) error {
	zeros := i.disk.buffers.zeros()
	for length > 0 {
		n := min(length, int64(len(zeros))-off%grid.Grain) // the pieces after the first are aligned
		if err := i.writeData(zeros[:n], off); err != nil {
			return err
		}
		off, length = off+n, length-n
	}
	return nil
}
