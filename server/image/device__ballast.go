package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	ballastFile = "reserved-space"
	// ballastSize suffices for a chain's checkpoint, in bytes.
	ballastSize = 2 << 20
)

// The ballast is a file with a part of the disk's reserve, which other programs cannot take, not
// even while the server is down. A chain must write before it can free anything, so without ballast
// no snapshot could leave a disk that has no free block.

// measureBallast counts the file's blocks as a part of the reserve.
func (d *device) measureBallast() (missing bool) {
	info, err := d.dir.Stat(ballastFile)
	if missing = errors.Is(err, block.ErrNotFound); err == nil || missing {
		d.space.ballast.Store(min(info.Allocated, ballastSize))
	}
	return missing
}

// changeBallast changes the file as far as possible. The next Tidy tries again.
func (d *device) changeBallast(flag vfs.Flag, change func(vfs.File) error) {
	d.ballast.Lock()
	defer d.ballast.Unlock()
	if f, err := d.dir.Open(ballastFile, flag); err == nil {
		_ = errors.Join(change(f), f.Close())
	}
	d.measureBallast()
}

// takeBallast allocates the ballast, if the disk has room.
func (d *device) takeBallast() {
	if !d.upgrading.Load() && d.space.ballast.Load() < ballastSize && d.space.reserve >= ballastSize && d.available() > 0 {
		d.changeBallast(vfs.Create, func(f vfs.File) error { return errors.Join(f.Truncate(ballastSize), f.ZeroRange(0, ballastSize)) })
	}
}

// dropBallast frees the ballast. An unlink would free the blocks only later.
func (d *device) dropBallast() { d.changeBallast(0, func(f vfs.File) error { return f.Truncate(0) }) }

// freeing runs repeatable work that frees space, with the ballast's space if necessary.
func (d *device) freeing(work func() error) error {
	if err := work(); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	d.dropBallast()
	return work()
}

// keepBallast restores the ballast if it is needed, and otherwise frees it.
func (d *device) keepBallast(needed bool) {
	if d.measureBallast(); needed {
		d.takeBallast()
	} else if d.space.ballast.Load() > 0 {
		d.dropBallast()
	}
}
