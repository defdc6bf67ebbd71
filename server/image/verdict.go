package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

// Fetch reads a range and describes each of its blocks in found. It also copies the blocks to their
// places in data, unless data is nil. With checksums off, all readable blocks are Unchecked. Fetch
// reports single blocks as Unreadable only while the rest of the device works; otherwise it returns
// the errors of ReadAt.
func (i *Image) Fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("inspect", q.Offset, q.Length); err != nil {
		return err
	}
	if q.Offset%grid.Grain != 0 || q.Length > block.MaxFill || int64(len(found))*grid.Grain != q.Length || data != nil && int64(len(data)) != q.Length {
		return i.handle.ErrorAt("inspect", q.Offset, q.Length, fmt.Errorf("%w: the range is not %d whole blocks", block.ErrInvalid, len(found)))
	}
	err := i.content.Fetch(q, found, data)
	if noted := &i.handle.Entry.Losses; err == nil && len(noted.Get().Ranges) > 0 {
		noted.Remove(grid.RangesOf(q.Blocks(), q.Offset))
	}
	return err
}

// Resolve carries out verdicts on blocks in ascending order, within block.MaxFill bytes. The caller
// must have excluded writes to them since Fetch. Saved and condemned blocks are durable when it
// returns. A crash may undo a Vouch, until a call without verdicts has returned. ErrPrecondition: a
// block must be condemned, but checksums are off. Other errors are those of Execute.
func (i *Image) Resolve(verdicts []block.Verdict) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if len(verdicts) == 0 {
		return i.content.Checkpoint(index.NoRegions)
	}
	off := verdicts[0].Offset
	length := verdicts[len(verdicts)-1].Offset + grid.Grain - off
	err := errors.Join(block.ValidateVerdicts(verdicts), i.handle.CheckRead("resolve", off, length))
	if err == nil {
		err = i.content.Resolve(verdicts)
	}
	if err != nil {
		return i.handle.ErrorAt("resolve", off, length, err)
	}
	return nil
}

// HasLostBlocks reports whether a snapshot has a bad block in a range of whole blocks. It reads what a
// revert would put into the volume. Of the blocks that the volume has already, it reads only those
// that are condemned. It needs no seal.
// ErrCorrupt: the image lacks an extent of the range, so a primary could not serve it.
func (i *Image) HasLostBlocks(off, length int64) (lost bool, err error) {
	err = i.handle.Operation("look for lost blocks of volume "+i.handle.Name, func() (err error) {
		if err := i.handle.CheckRange("check", off, length); err != nil {
			return err
		}
		whole := grid.WholeBlocks(off, length)
		if absent := i.index.AbsentIn(whole); len(absent) > 0 {
			return fmt.Errorf("%w: the extent at offset %d is missing", block.ErrCorrupt, absent[0].Off)
		}
		for r := range whole.Split(min(snapshot.LoggedStep, i.index.Geometry.ExtentSize)) {
			if lost, err = i.content.HasLost(r); lost || err != nil {
				break
			}
		}
		return err
	})
	return lost, err
}

// Damaged lists, in order, the regions in which the disk has found bad blocks that no primary has
// inspected since.
func (i *Image) Damaged() []block.DirtyExtent {
	return i.index.RegionsOf(i.handle.Entry.Losses.Get().Ranges)
}

// MarkDamaged turns the Damaged regions into dirty bits, which a new primary reconciles. Call it
// after the first Seal of a generation and SetChecksums.
func (i *Image) MarkDamaged() error {
	damage := i.handle.Entry.Losses.Get()
	if len(damage.Ranges) == 0 {
		return nil
	}
	return i.handle.Operation("mark the bad blocks of volume "+i.handle.Name, func() (err error) {
		if i.content.CanReconcile(damage) {
			err = i.index.MarkBehind(damage.Ranges, damage.Mismatch)
		}
		if err == nil {
			i.handle.Entry.Losses.Remove(damage.Ranges)
		}
		return err
	})
}
