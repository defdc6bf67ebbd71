package image

import (
	"fmt"
	"sync"
	"sync/atomic"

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

// free returns the free bytes with the reserve and the ballast.
func (s *space) free() int64 {
	_, _ = s.refresh() // on failure, keep the old estimate
	return s.available.Load() + s.reserve
}

// usage returns the capacity and the free bytes, both without the reserve.
func (s *space) usage() (vfs.Space, error) {
	now, err := s.refresh()
	if err != nil {
		return vfs.Space{}, err
	}
	return vfs.Space{Capacity: max(0, now.Capacity-s.reserve), Available: max(0, now.Available-s.reserve)}, nil
}

// Held returns the outstanding credits, in bytes.
func (s *space) Held() int64 { return s.held.Load() }

// room returns ErrNoSpace unless some bytes fit, and otherwise counts them as written.
func (d *device) room(bytes int64) error {
	if bytes == 0 {
		return nil
	}
	fits := d.space.take(bytes)
	if d.space.give(bytes, fits); !fits {
		return fmt.Errorf("disk %s: %w", d.name, block.ErrNoSpace)
	}
	return nil
}

// available returns the free bytes without the reserve, or 0 if they are unknown.
func (d *device) available() int64 {
	usage, _ := d.space.usage()
	return usage.Available
}

// free returns the bytes that the file system has free.
func (d *device) free() int64 { return d.space.free() - d.space.ballast.Load() }

// Ballast returns the part of the reserve that the ballast holds, in bytes.
func (s *space) Ballast() int64 { return s.ballast.Load() }
