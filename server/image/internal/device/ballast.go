package device

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The ballast's name and size.
const (
	BallastFile = "reserved-space"
	// BallastSize suffices for a chain's checkpoint, in bytes.
	BallastSize = 2 << 20
)

// The ballast is a file with a part of the disk's reserve, which other programs cannot take, not
// even while the server is down. A chain must write before it can free anything, so without ballast
// no snapshot could leave a disk that has no free block.

// MeasureBallast counts the file's blocks as a part of the reserve.
func (d *Device) MeasureBallast() (missing bool) {
	info, err := d.Dir.Stat(BallastFile)
	if missing = errors.Is(err, block.ErrNotFound); err == nil || missing {
		d.Space.ballast.Store(min(info.Allocated, BallastSize))
	}
	return missing
}

// changeBallast changes the file as far as possible. The next Tidy tries again.
func (d *Device) changeBallast(flag vfs.Flag, change func(vfs.File) error) {
	d.ballast.Lock()
	defer d.ballast.Unlock()
	if f, err := d.Dir.Open(BallastFile, flag); err == nil {
		_ = errors.Join(change(f), f.Close())
	}
	d.MeasureBallast()
}

// TakeBallast allocates the ballast, if the disk has room.
func (d *Device) TakeBallast() {
	if !d.Upgrading.Load() && d.Space.ballast.Load() < BallastSize && d.Space.Reserve >= BallastSize && d.Available() > 0 {
		d.changeBallast(vfs.Create, func(f vfs.File) error { return errors.Join(f.Truncate(BallastSize), f.ZeroRange(0, BallastSize)) })
	}
}

// dropBallast frees the ballast. An unlink would free the blocks only later.
func (d *Device) dropBallast() { d.changeBallast(0, func(f vfs.File) error { return f.Truncate(0) }) }

// Freeing runs repeatable work that frees space, with the ballast's space if necessary.
func (d *Device) Freeing(work func() error) error {
	if err := work(); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	d.dropBallast()
	return work()
}

// KeepBallast restores the ballast if it is needed, and otherwise frees it.
func (d *Device) KeepBallast(needed bool) {
	if d.MeasureBallast(); needed {
		d.TakeBallast()
	} else if d.Space.ballast.Load() > 0 {
		d.dropBallast()
	}
}
