package copying

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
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

// errNoRoomToRelocate means that a clone can neither share nor copy some blocks.
var errNoRoomToRelocate = fmt.Errorf("%w: the file system refuses to share blocks, as XFS with rmapbt=1 does in a full "+
	"allocation group, and the disk is too full to copy them; delete snapshots or add a disk", block.ErrNoSpace)

// reflinkOrRelocate completes a reflink of whole file system blocks that has failed for lack of
// space; see "Refused reflinks" in FRAGMENTS.md. That attempt has written the range back, so the
// extent map is complete, or else the source's sync will fail the clone.
// ErrUnsupported: the file system has no extent map.
func (c *clone) reflinkOrRelocate(dst, src vfs.File, off, end int64) error {
	d := c.disk
	began := time.Now()
	refused, err := reflinkFragments(dst, src, off, end)
	if err != nil || len(refused) == 0 {
		return err
	}
	for _, f := range refused {
		if err := copyFragment(d, dst, src, f); err != nil {
			return err
		}
		d.Advanced(began)
	}
	if err := d.SyncData(dst.Datasync); err != nil {
		return d.FailOnIOError(err)
	}
	for _, f := range refused {
		if err := src.Deduplicate(dst, f.Offset, f.Offset, f.End-f.Offset); err != nil {
			c.noteUnshared(err)
		} else {
			d.Advanced(began)
		}
	}
	return dst.Evict()
}

// noteUnshared reports that the source of c could not adopt a copy.
func (c *clone) noteUnshared(err error) {
	d := c.disk
	if errors.Is(err, block.ErrIO) {
		d.NoteReadError(err) // a read failed, or a write-back, which the next sync reports
	}
	if !c.warned {
		c.warned = true
		d.Log.Warn("a snapshot or clone cannot share some blocks with its source, so it takes more space",
			"disk_id", d.Name, "new_volume_id", c.Volume.String(), "err", err)
	}
}

// reflinkFragments reflinks each fragment of a range. It returns those that were refused for lack
// of space, with adjacent ones joined.
func reflinkFragments(dst, src vfs.File, off, end int64) (refused []vfs.Fragment, err error) {
	for off < end {
		fragments, err := datafile.FirstFragments(src, off, end)
		if err != nil || len(fragments) == 0 {
			return refused, err
		}
		for _, f := range fragments {
			switch err := dst.CloneRange(src, f.Offset, f.Offset, f.End-f.Offset); {
			case err == nil:
			case !errors.Is(err, block.ErrNoSpace):
				return nil, err
			case len(refused) > 0 && refused[len(refused)-1].End == f.Offset:
				refused[len(refused)-1].End = f.End
			default:
				refused = append(refused, f)
			}
			off = f.End
		}
	}
	return refused, nil
}

// copyFragment copies zeros too, so that the source keeps its space when it adopts the copy.
func copyFragment(d *device.Device, dst, src vfs.File, f vfs.Fragment) error {
	length := f.End - f.Offset
	if !d.Space.TakeBelow(length, fillmark.Limit) {
		return errNoRoomToRelocate
	}
	defer d.Space.Give(length, true)
	p := vfs.AlignedBuffer(int(length)) // not a bounce buffer: the writer that waits may hold one
	if _, err := src.ReadAt(p, f.Offset); err != nil {
		d.NoteReadError(err)
		return err
	}
	_, err := dst.WriteAt(p, f.Offset)
	return err
}
