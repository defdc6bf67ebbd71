package device

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	// NearlyFull is the free space, in bytes, below which every credit queries the file system.
	NearlyFull = 1 << 30
	// trustSpent is the number of bytes written after which the estimate is refreshed.
	trustSpent = 64 << 20
)

// space is a conservative estimate of a disk's free space. A credit costs two atomic operations
// unless the disk is nearly full.
type space struct {
	Dir     vfs.Dir
	Reserve int64
	ballast atomic.Int64 // the part of the reserve that a file holds

	mu        sync.Mutex   // one refresh at a time
	available atomic.Int64 // free bytes at the last refresh, minus the reserve
	held      atomic.Int64 // credits outstanding
	spent     atomic.Int64 // bytes written since the last refresh
}

// Hold adds a credit of n bytes. It returns the estimate of the space that is then left, and the
// bytes that were written since the last refresh.
func (s *space) Hold(n int64) (left, spent int64) {
	held := s.held.Add(n)
	spent = s.spent.Load()
	return s.available.Load() - spent - held, spent
}

// Take acquires a credit of n bytes and reports whether it fits. The credit is held either way.
func (s *space) Take(n int64) bool {
	if left, spent := s.Hold(n); left >= NearlyFull && spent < trustSpent {
		return true
	}
	_, _ = s.Refresh() // on failure, keep the old estimate
	return s.available.Load()-s.spent.Load()-s.held.Load() >= 0
}

// TryTake is a Take that never queries the file system. The less space is left, the fewer writes it
// allows on one estimate. If it returns false, no credit is held.
func (s *space) TryTake(n int64) bool {
	if left, spent := s.Hold(n); spent < min(trustSpent, left/(NearlyFull/trustSpent)) {
		return true
	}
	s.Give(n, false)
	return false
}

// TakeBelow acquires a credit of n bytes for the disk's own work, unless they would fill the disk
// beyond a mark of package fill. If it returns false, no credit is held.
func (s *space) TakeBelow(n int64, mark float64) bool {
	held := s.held.Add(n)
	now, err := s.Usage()
	if err != nil || now.Capacity-now.Available+held > fillmark.Bytes(now.Capacity, mark) {
		s.Give(n, false)
		return false
	}
	return true
}

// FitsBelow is a TakeBelow that holds no credit.
func (s *space) FitsBelow(n int64, mark float64) bool {
	fits := s.TakeBelow(n, mark)
	if fits {
		s.Give(n, false)
	}
	return fits
}

// Give releases a credit. used means that its bytes were written.
func (s *space) Give(n int64, used bool) {
	if used {
		s.spent.Add(n) // first, so that the bytes are briefly counted twice instead of missed
	}
	s.held.Add(-n)
}

func (s *space) Refresh() (vfs.Space, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	spent := s.spent.Load() // the file system's figure may or may not include later writes
	now, err := s.Dir.Space()
	if err != nil {
		return now, err
	}
	now.Available += s.ballast.Load()
	s.available.Store(now.Available - s.Reserve)
	s.spent.Add(-spent)
	return now, nil
}

// Free returns the free bytes with the reserve and the ballast.
func (s *space) Free() int64 {
	_, _ = s.Refresh() // on failure, keep the old estimate
	return s.available.Load() + s.Reserve
}

// Usage returns the capacity and the free bytes, both without the reserve.
func (s *space) Usage() (vfs.Space, error) {
	now, err := s.Refresh()
	if err != nil {
		return vfs.Space{}, err
	}
	return vfs.Space{Capacity: max(0, now.Capacity-s.Reserve), Available: max(0, now.Available-s.Reserve)}, nil
}

// Held returns the outstanding credits, in bytes.
func (s *space) Held() int64 { return s.held.Load() }

// Room returns ErrNoSpace unless some bytes fit, and otherwise counts them as written.
func (d *Device) Room(bytes int64) error {
	if bytes == 0 {
		return nil
	}
	fits := d.Space.Take(bytes)
	if d.Space.Give(bytes, fits); !fits {
		return fmt.Errorf("disk %s: %w", d.Name, block.ErrNoSpace)
	}
	return nil
}

// Available returns the free bytes without the reserve, or 0 if they are unknown.
func (d *Device) Available() int64 {
	usage, _ := d.Space.Usage()
	return usage.Available
}

// Free returns the bytes that the file system has free.
func (d *Device) Free() int64 { return d.Space.Free() - d.Space.ballast.Load() }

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
