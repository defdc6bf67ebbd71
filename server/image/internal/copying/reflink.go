package copying

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// reflinkBlocks reflinks the file system blocks that lie wholly within [off, end), and returns
// their range, which may be empty. A file system refuses a range that is not aligned to its blocks
// before it changes anything, so this tries each possible block size in turn.
func reflinkBlocks(dst, src vfs.File, off, end int64) (from, to int64, err error) {
	for size := int64(grid.Grain); size <= device.MaxFileSystemBlock; size *= 2 {
		if from, to = (off+size-1)/size*size, end/size*size; from >= to {
			return end, end, nil
		}
		if err = dst.CloneRange(src, from, from, to-from); !errors.Is(err, block.ErrInvalid) {
			break
		}
	}
	return from, to, err
}

// reflinkOrCopy gives dst the content of src in [off, end), where dst has no data yet. It copies
// the ends of the range that do not fill a file system block, and the blocks that the file system
// refuses to share. dst is a file of c.
func (c *clone) reflinkOrCopy(dst, src vfs.File, off, end int64) (err error) {
	from, to := end, end
	if c.disk.Reflink {
		from, to, err = reflinkBlocks(dst, src, off, end)
	}
	if err == nil && from == off && to == end {
		return nil
	}
	if errors.Is(err, block.ErrNoSpace) {
		if second := c.reflinkOrRelocate(dst, src, from, to); !errors.Is(second, block.ErrUnsupported) {
			err = second
		}
	}
	if err != nil {
		return err
	}
	if err := errors.Join(copyData(dst, src, off, from), copyData(dst, src, to, end)); err != nil {
		return err
	}
	info, err := dst.Stat()
	if err != nil || info.Size >= end {
		return err
	}
	return dst.Truncate(end) // as a reflink would, even if the range ends in zeros
}

// copyData copies the blocks of [off, end) that are not all zeros. dst must be buffered.
func copyData(dst, src vfs.File, off, end int64) error {
	if off == end {
		return nil
	}
	// Not a bounce buffer: the writer that waits for this copy may hold one.
	p := vfs.AlignedBuffer(int(end - off))
	if _, err := src.ReadAt(p, off); err != nil {
		return err
	}
	for ; len(p) > 0; p, off = p[grid.Grain:], off+grid.Grain {
		if grid.AllZeros(p[:grid.Grain]) {
			continue
		}
		if _, err := dst.WriteAt(p[:grid.Grain], off); err != nil {
			return err
		}
	}
	return nil
}
