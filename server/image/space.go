package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
)

// Usage is a disk's space in bytes. Both values exclude the reserve.
type Usage struct{ Capacity, Available int64 }

// credit returns the disk space that an operation may consume, in bytes.
func credit(w *block.IO) int64 {
	if w.Op == block.OpWrite || w.Op == block.OpZero && w.NoHole {
		const unit = block.LockGrain
		return (w.Offset+w.Length+unit-1)/unit*unit - w.Offset/unit*unit
	}
	return 0
}

// Reserve takes space credit for w: its length rounded out to 4 KiB, for a write or a zero with
// NoHole; other operations need none. ErrNoSpace: not available, and the range is not fully
// allocated already. Every successful Reserve is followed by exactly one of Release, Write, or a
// TryWrite that returns done.
func (i *Image) Reserve(w *block.IO) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := i.checkRange(w.Op.String(), w.Offset, w.Length); err != nil {
		return err
	}
	n := credit(w)
	if n == 0 {
		return nil
	}
	i.countWrite(w)
	d := i.disk
	err := d.fault.Hit(faultpoint.DiskSpace, i.name)
	if d.space.take(n) && err == nil {
		return nil
	}
	if err == nil {
		if i.overwritesInPlace(w) {
			return nil // overwriting works on a full disk
		}
		err = block.ErrNoSpace
	}
	d.space.give(n, false)
	return fmt.Errorf("volume %s: %d bytes at %d: disk %s: %w", i.name, w.Length, w.Offset, d.name, err)
}

// TryReserve is a Reserve that never waits for the disk. If it returns false, it had no effect, and
// Reserve must decide.
func (i *Image) TryReserve(w *block.IO) bool {
	if i.enter() != nil {
		return false
	}
	defer i.leave()
	if i.checkRange(w.Op.String(), w.Offset, w.Length) != nil || i.disk.fault.Armed(faultpoint.DiskSpace, i.name) {
		return false
	}
	if n := credit(w); n > 0 {
		if !i.disk.space.tryTake(n) {
			return false
		}
		i.countWrite(w)
	}
	return true
}

func (i *Image) countWrite(w *block.IO) {
	i.pieces.count(w)
	i.written.Add(credit(w))
}

// overwritesInPlace reports whether a write needs no space.
func (i *Image) overwritesInPlace(w *block.IO) bool {
	if i.logged != nil {
		return false
	}
	mapped, err := i.img.Mapped(w.Offset, w.Length)
	return err == nil && mapped && !i.index.owing(w.Offset, w.Length) && !i.mustSave(w.Offset, w.Length)
}

// Release releases the credit of an operation that will not be executed.
func (i *Image) Release(w *block.IO) { i.disk.space.give(credit(w), false) }
