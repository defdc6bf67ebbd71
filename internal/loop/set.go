package loop

import (
	"hash/fnv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/cpu"

	"github.com/gabion-storage/gabion/internal/latency"
)

const (
	// loadTime is the shortest time over which the load is judged.
	loadTime = 100 * time.Millisecond
	// A loop is added if the loops are busy for more than highLoad of the time. One is removed if the
	// others would have been busy for less than lowLoad throughout spareTime.
	highLoad  = 0.75
	lowLoad   = 0.5
	spareTime = time.Second
)

// Set is a server's loops. It uses only as many as it keeps busy. It is safe for concurrent use.
type Set struct {
	// Clock is monotonic. It may be replaced before the first use.
	Clock func() time.Duration

	all      []Loop
	used     atomic.Int32 // members belong to all[:used]; at least 1
	judgedAt atomic.Int64
	_        cpu.CacheLinePad
	work     atomic.Int64 // time that the loops were busy since judgedAt

	mu       sync.Mutex    // held to change used, judgedAt and neededAt
	neededAt time.Duration // when the last loop in use was last added, needed or removed
}

// NewSet returns the loops of a server with so many cores. They leave one core for other work.
func NewSet(cores int) *Set {
	s := &Set{Clock: func() time.Duration { return time.Duration(latency.Now()) }, all: make([]Loop, max(1, cores-1))}
	for i := range s.all {
		s.all[i].set = s
	}
	s.used.Store(1)
	return s
}

// Used returns the number of loops in use.
func (s *Set) Used() int { return int(s.used.Load()) }

// Use changes the number of loops in use, until the load changes it again.
func (s *Set) Use(n int) { s.used.Store(int32(n)) }

// Key selects a loop. Members with equal keys share a loop.
type Key uint64

// KeyOf returns the key of a name.
func KeyOf(name string) Key {
	h := fnv.New64a()
	_, _ = h.Write([]byte(name))
	return Key(h.Sum64())
}

// Among returns the number of the key's loop, if n are in use. It is a jump consistent hash: if n grows by
// one, the result either stays or becomes the new loop.
func (k Key) Among(n int) int {
	var chosen Key
	for next := chosen; next < Key(n); {
		chosen = next
		k = k*2862933555777941757 + 1
		next = (chosen + 1) << 31 / (k>>33 + 1)
	}
	return int(chosen)
}

// For returns the loop to which a key belongs now.
func (s *Set) For(k Key) *Loop { return &s.all[k.Among(s.Used())] }

// worked records that a loop was busy from began until now, and judges the load if that is due.
func (s *Set) worked(began, now time.Duration) {
	if len(s.all) == 1 {
		return
	}
	s.work.Add(int64(now - began))
	judgedAt := s.judgedAt.Load()
	passed := now - time.Duration(judgedAt)
	if passed < loadTime || !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	if s.judgedAt.CompareAndSwap(judgedAt, int64(now)) { // otherwise another loop was first
		s.judge(float64(s.work.Swap(0))/float64(passed), now)
	}
}

// judge adapts the number of loops to the load, which is 1 for each loop that is always busy.
// Called with mu held.
func (s *Set) judge(load float64, now time.Duration) {
	n, spare := s.Used(), int((now-s.neededAt)/spareTime)
	switch {
	case load > highLoad*float64(n):
		n = min(n+1, len(s.all))
	case load < lowLoad*float64(n-1):
		if spare == 0 {
			return
		}
		n = max(n-spare, 1)
	}
	s.Use(n)
	s.neededAt = now
}
