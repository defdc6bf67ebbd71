package image

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	fillmark "github.com/gabion-storage/gabion/internal/base/fill"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	// nearlyFull is the free space, in bytes, below which every credit queries the file system.
	nearlyFull = 1 << 30
	// trustSpent is the number of bytes written after which the estimate is refreshed.
	trustSpent = 64 << 20
)

// space is a conservative estimate of a disk's free space. A credit costs two atomic operations
// unless the disk is nearly full.
type space struct {
	dir     vfs.Dir
	reserve int64
	ballast atomic.Int64 // the part of the reserve that a file holds

	mu        sync.Mutex   // one refresh at a time
	available atomic.Int64 // free bytes at the last refresh, minus the reserve
	held      atomic.Int64 // credits outstanding
	spent     atomic.Int64 // bytes written since the last refresh
}

// hold adds a credit of n bytes. It returns the estimate of the space that is then left, and the
// bytes that were written since the last refresh.
func (s *space) hold(n int64) (left, spent int64) {
	held := s.held.Add(n)
	spent = s.spent.Load()
	return s.available.Load() - spent - held, spent
}

// take acquires a credit of n bytes and reports whether it fits. The credit is held either way.
func (s *space) take(n int64) bool {
	if left, spent := s.hold(n); left >= nearlyFull && spent < trustSpent {
		return true
	}
	_, _ = s.refresh() // on failure, keep the old estimate
	return s.available.Load()-s.spent.Load()-s.held.Load() >= 0
}

// tryTake is a take that never queries the file system. The less space is left, the fewer writes it
// allows on one estimate. If it returns false, no credit is held.
func (s *space) tryTake(n int64) bool {
	if left, spent := s.hold(n); spent < min(trustSpent, left/(nearlyFull/trustSpent)) {
		return true
	}
	s.give(n, false)
	return false
}

// takeBelow acquires a credit of n bytes for the disk's own work, unless they would fill the disk
// beyond a mark of package fill. If it returns false, no credit is held.
func (s *space) takeBelow(n int64, mark float64) bool {
	held := s.held.Add(n)
	now, err := s.usage()
	if err != nil || now.Capacity-now.Available+held > fillmark.Bytes(now.Capacity, mark) {
		s.give(n, false)
		return false
	}
	return true
}

// fitsBelow is a takeBelow that holds no credit.
func (s *space) fitsBelow(n int64, mark float64) bool {
	fits := s.takeBelow(n, mark)
	if fits {
		s.give(n, false)
	}
	return fits
}

// give releases a credit. used means that its bytes were written.
func (s *space) give(n int64, used bool) {
	if used {
		s.spent.Add(n) // first, so that the bytes are briefly counted twice instead of missed
	}
	s.held.Add(-n)
}

func (s *space) refresh() (vfs.Space, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	spent := s.spent.Load() // the file system's figure may or may not include later writes
	now, err := s.dir.Space()
	if err != nil {
		return now, err
	}
	now.Available += s.ballast.Load()
	s.available.Store(now.Available - s.reserve)
	s.spent.Add(-spent)
	return now, nil
}

// Usage is a disk's space in bytes. Both values exclude the reserve.
type Usage struct{ Capacity, Available int64 }

func (s *space) usage() (Usage, error) {
	now, err := s.refresh()
	if err != nil {
		return Usage{}, err
	}
	return Usage{Capacity: max(0, now.Capacity-s.reserve), Available: max(0, now.Available-s.reserve)}, nil
}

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
