package image

import (
	"cmp"
	"errors"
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

// withLoan runs work on a base, with as much of the reserve as the disk can spare.
func (i *Image) withLoan(work limitedWork) error {
	d, s, l := i.disk, &i.disk.space, &i.disk.loans
	l.turn.Lock()
	defer l.turn.Unlock()
	d.lendBallast()
	found := s.free()
	if err := i.freeDropped(); err != nil {
		return err
	}
	before := s.free()
	l.owed = max(0, min(l.owed+found-before, s.reserve-before))
	spare := min(max(0, before-s.reserve)+s.reserve/2-l.owed, before-min(s.reserve, ballastSize)/2)
	// The other half is for the chain's journal and checkpoints.
	err := work(min(max(0, spare/2), maxLoan) / minLoan * minLoan)
	err = cmp.Or(i.freeDropped(), err)
	l.owed += before - s.free()
	return err
}

// freeDropped frees what the base's chain has given up, if there is room for its checkpoint.
func (i *Image) freeDropped() error {
	if err := i.history().chain.Commit(i.asBase()); !errors.Is(err, block.ErrNoSpace) {
		return i.disk.failOnIOError(err)
	}
	return i.disk.Err()
}

// lendBallast frees half of the ballast if little else is free. Deletions keep the rest.
func (d *Disk) lendBallast() {
	if d.space.ballast.Load() > ballastSize/2 && (device{d}).Free() < ballastSize {
		d.changeBallast(0, func(f vfs.File) error { return f.Truncate(ballastSize / 2) })
	}
}

// free returns the free bytes with the reserve and the ballast.
func (s *space) free() int64 {
	_, _ = s.refresh() // on failure, keep the old estimate
	return s.available.Load() + s.reserve
}

func (d *Disk) errNoLoan() error {
	return fmt.Errorf("disk %s: %w for the blocks that snapshots need; delete a snapshot", d.name, block.ErrNoSpace)
}
