package nbd

import (
	"sync"
	"sync/atomic"
	"time"
)

// This file decides whether a server uses event loops, how many, and for which volumes. See
// LOOPS.md.

const (
	// A server is crowded for crowdTime after crowdSize of its connections had requests at once.
	crowdSize = 8
	crowdTime = 100 * time.Millisecond
	// crowdStep is the precision of crowdTime. It spares most requests a store that all cores see.
	crowdStep = time.Millisecond

	// coresPerLoop leaves cores for the goroutines that submit and complete a loop's requests.
	coresPerLoop = 4
	// loadTime is the shortest time over which the load is judged.
	loadTime = 100 * time.Millisecond
	// A loop is added if the loops are busy for more than highLoad of the time. One is removed if the
	// others would have been busy for less than lowLoad throughout spareTime.
	highLoad  = 0.75
	lowLoad   = 0.5
	spareTime = time.Second
)

// cacheLine keeps a field that many cores write apart from fields that they only read.
type cacheLine [64]byte

// crowd tells whether enough of a server's connections are busy to make rounds.
type crowd struct {
	until atomic.Int64 // on the server's clock
	_     cacheLine
	busy  atomic.Int32 // connections whose Device has requests
	_     cacheLine
}

// enter counts a connection whose Device had no request.
func (c *crowd) enter(now time.Duration) {
	if c.busy.Add(1) >= crowdSize && int64(now+crowdTime-crowdStep) >= c.until.Load() {
		c.until.Store(int64(now + crowdTime))
	}
}

func (c *crowd) leave() { c.busy.Add(-1) }

func (c *crowd) present(now time.Duration) bool {
	return int64(now) < c.until.Load() || c.busy.Load() >= crowdSize
}

// loopSet is a server's loops. All times are on the server's clock.
type loopSet struct {
	all      []loop
	used     atomic.Int32 // volumes belong to all[:used]; at least 1
	judgedAt atomic.Int64
	_        cacheLine
	work     atomic.Int64 // time that the loops were busy since judgedAt

	mu       sync.Mutex    // held to change used, judgedAt and neededAt
	neededAt time.Duration // when the last loop in use was last added, needed or removed
}

func newLoopSet(cores int) *loopSet {
	s := &loopSet{all: make([]loop, max(1, cores/coresPerLoop))}
	for i := range s.all {
		s.all[i].number = i
	}
	s.used.Store(1)
	return s
}

// pick returns a volume's loop among the first n. It is a jump consistent hash: if n grows by one,
// the result either stays or becomes the new loop.
func (s *loopSet) pick(hash uint64, n int32) *loop {
	var chosen uint64
	for next := chosen; next < uint64(n); {
		chosen = next
		hash = hash*2862933555777941757 + 1
		next = (chosen + 1) << 31 / (hash>>33 + 1)
	}
	return &s.all[chosen]
}

// worked records that a loop was busy from began until now, and judges the load if that is due.
func (s *loopSet) worked(began, now time.Duration) {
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
func (s *loopSet) judge(load float64, now time.Duration) {
	n, spare := int(s.used.Load()), int((now-s.neededAt)/spareTime)
	switch {
	case load > highLoad*float64(n):
		n = min(n+1, len(s.all))
	case load < lowLoad*float64(n-1):
		if spare == 0 {
			return
		}
		n = max(n-spare, 1)
	}
	s.used.Store(int32(n))
	s.neededAt = now
}
