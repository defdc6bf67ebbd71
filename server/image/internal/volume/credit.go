package volume

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// ErrMustWait means that a write must be repeated with WaitForAll, and still holds its credit. No
// caller of the image sees it.
var ErrMustWait = errors.New("the write needs the blocking path")

var errReleased = errors.New("the write is not executed")

// SpaceUser is the content's part in the space credit of a write.
type SpaceUser interface {
	// NoteReserved announces a write that asks for credit. It must not block.
	NoteReserved(w *block.IO)
	// OverwritesInPlace reports whether a write needs no space.
	OverwritesInPlace(w *block.IO) bool
}

// SetSpaceUser registers the content, before the first write.
func (v *Handle) SetSpaceUser(u SpaceUser) { v.user = u }

// HasData reports whether w is a write with a byte that is not zero. Any other write leaves holes
// as they are.
func HasData(w *block.IO) bool { return w.Op == block.OpWrite && !grid.AllZeros(w.Data) }

// Credit returns the disk space that an operation may consume, in bytes.
func Credit(w *block.IO) int64 {
	if w.Op == block.OpWrite || w.Op == block.OpZero && w.NoHole {
		const unit = block.LockGrain
		return (w.Offset+w.Length+unit-1)/unit*unit - w.Offset/unit*unit
	}
	return 0
}

// Reserve takes the space credit of a write; Settle must follow. ErrNoSpace: it does not fit.
func (v *Handle) Reserve(w *block.IO) error {
	if err := v.Enter(); err != nil {
		return err
	}
	defer v.Leave()
	if err := v.CheckRange(w.Op.String(), w.Offset, w.Length); err != nil {
		return err
	}
	n := Credit(w)
	if n == 0 {
		return nil
	}
	v.countWrite(w)
	d := v.Disk
	err := v.Fault(faultpoint.DiskSpace)
	if d.Space.Take(n) && err == nil {
		return nil
	}
	if err == nil {
		if v.user.OverwritesInPlace(w) {
			return nil // overwriting works on a full disk
		}
		err = block.ErrNoSpace
	}
	d.Space.Give(n, false)
	return fmt.Errorf("volume %s: %d bytes at %d: disk %s: %w", v.Name, w.Length, w.Offset, d.Name, err)
}

// TryReserve is a Reserve that never waits. If it returns false, it had no effect.
func (v *Handle) TryReserve(w *block.IO) bool {
	if v.Enter() != nil {
		return false
	}
	defer v.Leave()
	if v.CheckRange(w.Op.String(), w.Offset, w.Length) != nil || v.FaultArmed(faultpoint.DiskSpace) {
		return false
	}
	if n := Credit(w); n > 0 {
		if !v.Disk.Space.TryTake(n) {
			return false
		}
		v.countWrite(w)
	}
	return true
}

func (v *Handle) countWrite(w *block.IO) {
	v.user.NoteReserved(w)
	v.Entry.Written.Add(Credit(w))
}

// ReserveOnLoan is Reserve for a write whose space the disk has lent.
func (v *Handle) ReserveOnLoan(w *block.IO) {
	v.Disk.Space.Hold(Credit(w))
	v.countWrite(w)
}

// Settle returns the credit of a write that has ended with err, and reports whether it has. This is
// the only place that does so.
func (v *Handle) Settle(w *block.IO, err error) (done bool) {
	if errors.Is(err, ErrMustWait) {
		return false
	}
	v.Disk.Space.Give(Credit(w), err == nil)
	return true
}

// Release settles a write that will not be executed.
func (v *Handle) Release(w *block.IO) { v.Settle(w, errReleased) }

// WriteWith is an operation that executes a write, and settles its credit. If execute returns
// ErrMustWait, the write is not done, and the error is nil.
func (v *Handle) WriteWith(w *block.IO, execute func() error) (done bool, err error) {
	if err := v.Enter(); err != nil {
		return v.Settle(w, err), err
	}
	defer v.Leave()
	err = execute()
	if done = v.Settle(w, err); done && err != nil {
		return true, v.ErrorAt(w.Op.String(), w.Offset, w.Length, err)
	}
	return done, nil
}

// CheckWrite accepts a well-formed write, trim or zeroing inside the volume.
func (v *Handle) CheckWrite(w *block.IO) error {
	if !w.Op.Mutates() || w.Op == block.OpWrite && int64(len(w.Data)) != w.Length {
		return fmt.Errorf("%w: %d bytes of data", block.ErrInvalid, len(w.Data))
	}
	return v.CheckRange(w.Op.String(), w.Offset, w.Length)
}
