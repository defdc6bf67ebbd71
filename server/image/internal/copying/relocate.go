package copying

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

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
