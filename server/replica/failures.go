package replica

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// See "Failing disks" in DESIGN.md.
const (
	failingAfter  = 3 // failures
	shortestDoubt = 15 * time.Second
	failureMemory = time.Hour
)

// failures is a disk's latest series of ended instances and refused replicas.
type failures struct {
	count       int
	first, last time.Duration // on the store's clock
	err         error         // of the last
}

func (f *failures) add(err error, now time.Duration) {
	if f.count == 0 || now-f.last >= failureMemory {
		*f = failures{first: now}
	}
	f.count, f.last, f.err = f.count+1, now, err
}

// verdict returns the last error of a disk that is failing, and otherwise "".
func (f *failures) verdict(now time.Duration) string {
	if f.count < failingAfter || now-f.last >= min(max(f.last-f.first, shortestDoubt), failureMemory) {
		return ""
	}
	return f.err.Error()
}

// noteRefusal counts an error in opening or creating the image, if the disk is to blame. A disk that
// has room can still lack inodes or quota.
func (rep *Replica) noteRefusal(err error) {
	s := rep.store
	u, ended := rep.disk.Usage() // retire counts an instance that has ended
	if ended == nil && (errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrNoSpace) && !s.aboveHighWater(u)) {
		s.mu.Lock()
		defer s.mu.Unlock()
		rep.slot.failures.add(err, s.cfg.Clock.Now())
	}
}
