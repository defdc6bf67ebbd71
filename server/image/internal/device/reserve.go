package device

import (
	"cmp"
	"errors"
	"fmt"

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

// A full disk lends its reserve to work that moves blocks between a base and its logs; see
// "Full disks" in SNAPSHOTS.md.

// A loan is a multiple of MinLoan bytes, because a file system frees no block that two steps
// divide.
const (
	MinLoan = MaxFileSystemBlock
	MaxLoan = 4 << 20
)

// LimitedWork writes at most limit bytes without credit before it frees as many. limit may be 0.
type LimitedWork func(limit int64) error

// loans is what a disk has lent.
type loans struct {
	turn Turn  // held during a loan
	owed int64 // bytes of the reserve that loans have not returned; guarded by turn
}

// Lend runs work on a base, with as much of the reserve as the disk can spare. freeDropped frees
// the blocks that the base's chain has given up.
func (d *Device) Lend(work LimitedWork, freeDropped func() error) error {
	s, l := &d.Space, &d.loans
	l.turn.Lock()
	defer l.turn.Unlock()
	d.LendBallast()
	found := s.Free()
	if err := freeDropped(); err != nil {
		return err
	}
	before := s.Free()
	l.owed = max(0, min(l.owed+found-before, s.Reserve-before))
	spare := min(max(0, before-s.Reserve)+s.Reserve/2-l.owed, before-min(s.Reserve, BallastSize)/2)
	// The other half is for the chain's journal and checkpoints.
	err := work(min(max(0, spare/2), MaxLoan) / MinLoan * MinLoan)
	err = cmp.Or(freeDropped(), err)
	l.owed += before - s.Free()
	return err
}

// LendBallast frees half of the ballast if little else is free. Deletions keep the rest.
func (d *Device) LendBallast() {
	if d.Space.ballast.Load() > BallastSize/2 && d.Free() < BallastSize {
		d.changeBallast(0, func(f vfs.File) error { return f.Truncate(BallastSize / 2) })
	}
}

// ErrNoLoan returns the error of work that needs a loan and gets none.
func (d *Device) ErrNoLoan() error {
	return fmt.Errorf("disk %s: %w for the blocks that snapshots need; delete a snapshot", d.Name, block.ErrNoSpace)
}

// MaxFileSystemBlock is the largest block size of XFS and btrfs.
const MaxFileSystemBlock = 64 << 10
