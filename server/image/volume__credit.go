package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// wait says what a write may wait for.
type wait uint8

const (
	waitForAll    wait = iota
	waitForMemory      // and for write-back, but not for a sync
	waitForNothing
)

// errMustWait means that a write must be repeated with waitForAll, and still holds its credit. No caller
// of the image sees it.
var errMustWait = errors.New("the write needs the blocking path")

var errReleased = errors.New("the write is not executed")

// spaceUser is the content's part in the space credit of a write.
type spaceUser interface {
	// noteReserved announces a write that asks for credit. It must not block.
	noteReserved(w *block.IO)
	// overwritesInPlace reports whether a write needs no space.
	overwritesInPlace(w *block.IO) bool
}

// setSpaceUser registers the content, before the first write.
func (v *handle) setSpaceUser(u spaceUser) { v.user = u }

// hasData reports whether w is a write with a byte that is not zero. Any other write leaves holes as
// they are.
func hasData(w *block.IO) bool { return w.Op == block.OpWrite && !grid.AllZeros(w.Data) }

// credit returns the disk space that an operation may consume, in bytes.
func credit(w *block.IO) int64 {
	if w.Op == block.OpWrite || w.Op == block.OpZero && w.NoHole {
		const unit = block.LockGrain
		return (w.Offset+w.Length+unit-1)/unit*unit - w.Offset/unit*unit
	}
	return 0
}

// reserve takes the space credit of a write; settle must follow. ErrNoSpace: it does not fit.
func (v *handle) reserve(w *block.IO) error {
	if err := v.enter(); err != nil {
		return err
	}
	defer v.leave()
	if err := v.checkRange(w.Op.String(), w.Offset, w.Length); err != nil {
		return err
	}
	n := credit(w)
	if n == 0 {
		return nil
	}
	v.countWrite(w)
	d := v.disk
	err := d.fault.Hit(faultpoint.DiskSpace, v.name)
	if d.space.take(n) && err == nil {
		return nil
	}
	if err == nil {
		if v.user.overwritesInPlace(w) {
			return nil // overwriting works on a full disk
		}
		err = block.ErrNoSpace
	}
	d.space.give(n, false)
	return fmt.Errorf("volume %s: %d bytes at %d: disk %s: %w", v.name, w.Length, w.Offset, d.name, err)
}

// tryReserve is a reserve that never waits. If it returns false, it had no effect.
func (v *handle) tryReserve(w *block.IO) bool {
	if v.enter() != nil {
		return false
	}
	defer v.leave()
	if v.checkRange(w.Op.String(), w.Offset, w.Length) != nil || v.disk.fault.Armed(faultpoint.DiskSpace, v.name) {
		return false
	}
	if n := credit(w); n > 0 {
		if !v.disk.space.tryTake(n) {
			return false
		}
		v.countWrite(w)
	}
	return true
}

func (v *handle) countWrite(w *block.IO) {
	v.user.noteReserved(w)
	v.entry.written.Add(credit(w))
}

// reserveOnLoan is reserve for a write whose space the disk has lent.
func (v *handle) reserveOnLoan(w *block.IO) {
	v.disk.space.hold(credit(w))
	v.countWrite(w)
}

// settle returns the credit of a write that has ended with err, and reports whether it has. This is the
// only place that does so.
func (v *handle) settle(w *block.IO, err error) (done bool) {
	if errors.Is(err, errMustWait) {
		return false
	}
	v.disk.space.give(credit(w), err == nil)
	return true
}

// release settles a write that will not be executed.
func (v *handle) release(w *block.IO) { v.settle(w, errReleased) }

// writeWith is an operation that executes a write, and settles its credit. If execute returns
// errMustWait, the write is not done, and the error is nil.
func (v *handle) writeWith(w *block.IO, execute func() error) (done bool, err error) {
	if err := v.enter(); err != nil {
		return v.settle(w, err), err
	}
	defer v.leave()
	err = execute()
	if done = v.settle(w, err); done && err != nil {
		return true, v.errorAt(w.Op.String(), w.Offset, w.Length, err)
	}
	return done, nil
}

// checkWrite accepts a well-formed write, trim or zeroing inside the volume.
func (v *handle) checkWrite(w *block.IO) error {
	if !w.Op.Mutates() || w.Op == block.OpWrite && int64(len(w.Data)) != w.Length {
		return fmt.Errorf("%w: %d bytes of data", block.ErrInvalid, len(w.Data))
	}
	return v.checkRange(w.Op.String(), w.Offset, w.Length)
}
