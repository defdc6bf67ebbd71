package image

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file lends a full disk's reserve to work that moves blocks between a base and its logs; see
// "Full disks" in SNAPSHOTS.md.

// A loan is a multiple of minLoan bytes, because a file system frees no block that two steps divide.
const (
	minLoan = maxFileSystemBlock
	maxLoan = 4 << 20
)

// limitedWork writes at most limit bytes without credit before it frees as many. limit may be 0.
type limitedWork func(limit int64) error

// loans is what a disk has lent.
type loans struct {
	turn turn  // held during a loan
	owed int64 // bytes of the reserve that loans have not returned; guarded by turn
}

// lend runs work on a base, with as much of the reserve as the disk can spare. freeDropped frees
// the blocks that the base's chain has given up.
func (d *device) lend(work limitedWork, freeDropped func() error) error {
	s, l := &d.space, &d.loans
	l.turn.Lock()
	defer l.turn.Unlock()
	d.lendBallast()
	found := s.free()
	if err := freeDropped(); err != nil {
		return err
	}
	before := s.free()
	l.owed = max(0, min(l.owed+found-before, s.reserve-before))
	spare := min(max(0, before-s.reserve)+s.reserve/2-l.owed, before-min(s.reserve, ballastSize)/2)
	// The other half is for the chain's journal and checkpoints.
	err := work(min(max(0, spare/2), maxLoan) / minLoan * minLoan)
	err = cmp.Or(freeDropped(), err)
	l.owed += before - s.free()
	return err
}

// lendBallast frees half of the ballast if little else is free. Deletions keep the rest.
func (d *device) lendBallast() {
	if d.space.ballast.Load() > ballastSize/2 && d.free() < ballastSize {
		d.changeBallast(0, func(f vfs.File) error { return f.Truncate(ballastSize / 2) })
	}
}

func (d *device) errNoLoan() error {
	return fmt.Errorf("disk %s: %w for the blocks that snapshots need; delete a snapshot", d.name, block.ErrNoSpace)
}

// maxFileSystemBlock is the largest block size of XFS and btrfs.
const maxFileSystemBlock = 64 << 10
