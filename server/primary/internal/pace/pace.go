// Package pace decides when background copying may take its next step, so that it yields to clients
// and obeys the cluster's rate limit. See server/primary/PACING.md.
package pace

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	adviceLife = 500 * time.Millisecond
	// burst is how many steps of a yielding stream start together while clients are active. They
	// overlap, and so disturb clients for little longer than one.
	burst = 4
	// width is how many steps of a steady stream run at a time while clients are active.
	width = 2
	// maxRest bounds the pause after a burst, so that copying advances under any load. It is also
	// how long a step that never reports back delays the next.
	maxRest = 200 * time.Millisecond
)

// Advice is the metadata leader's answer about one stream of copying.
type Advice struct {
	// Contenders is the number of streams, this one included, that compete with clients for the
	// same node. It is 0 if no client is active there.
	Contenders int
	Limited    bool          // the cluster has a rate limit
	Bytes      int64         // reserved under that limit
	Delay      time.Duration // before the bytes may be copied, or before asking again
}

// Ask fetches advice for copying between disks, and reserves bytes if reserve is set.
type Ask func(ctx context.Context, from, to block.DiskID, reserve bool) (Advice, error)

// Step is one comparison and copy of a range.
type Step struct {
	From  block.DiskID
	Bytes int64 // the length of the range
	Busy  bool  // clients are active on this server, which the leader may not know yet
}

// Stream paces copying from one server to one disk. While clients are active, a yielding stream rests
// between bursts of steps, and a steady one runs fewer steps at a time. It is safe for concurrent use.
type Stream struct {
	to       block.DiskID
	steady   bool
	ask      Ask
	turn     chan struct{} // held by the first waiter; guards advice and askedAt
	advice   Advice
	askedAt  time.Time
	finished chan struct{} // wakes the first waiter

	mu         sync.Mutex
	credit     int64         // reserved bytes, less those of admitted steps
	contenders int           // when the last step was admitted
	burstLeft  int           // steps that may still join the current burst
	rest       time.Duration // the longest that a step of the current burst asked for
	restUntil  time.Time
	running    int // steps of a steady stream that have not reported back
}

// NewSteadyStream returns a stream to a disk that never rests.
func NewSteadyStream(to block.DiskID, ask Ask) *Stream {
	s := NewStream(to, ask)
	s.steady = true
	return s
}

// NewStream returns a yielding stream to a disk.
func NewStream(to block.DiskID, ask Ask) *Stream {
	return &Stream{to: to, ask: ask, turn: make(chan struct{}, 1), finished: make(chan struct{}, 1)}
}

// Wait blocks until the step may start or ctx ends, and reports whether the step was admitted.
// Waiters are admitted in order.
func (s *Stream) Wait(ctx context.Context, step Step) bool {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return false
	}
	for ctx.Err() == nil {
		if time.Since(s.askedAt) >= adviceLife || s.needsCredit() {
			s.refresh(ctx, step.From)
			continue
		}
		rest := s.admit(step)
		if rest <= 0 {
			return true
		}
		wait.SleepOr(ctx, rest, s.finished)
	}
	return false
}

// Done ends an admitted step. unused is the part of its range that needed no copying. While clients
// are active, the next step of a yielding stream waits for rest, multiplied by the number of
// contending streams.
func (s *Stream) Done(unused int64, rest time.Duration) {
	s.mu.Lock()
	s.credit, s.burstLeft = s.credit+unused, 0
	if s.steady {
		s.running = max(s.running-1, 0)
	} else {
		s.rest = max(s.rest, rest)
		s.restUntil = time.Now().Add(min(s.rest*time.Duration(s.contenders), maxRest))
	}
	s.mu.Unlock()
	select {
	case s.finished <- struct{}{}:
	default:
	}
}

// Contended reports whether clients were active when the last step was admitted.
func (s *Stream) Contended() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.contenders > 0
}

func (s *Stream) needsCredit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.advice.Limited && s.credit <= 0
}

// refresh fetches advice and waits out its delay. Without an answer, the last advice still holds.
func (s *Stream) refresh(ctx context.Context, from block.DiskID) {
	reserve := s.needsCredit()
	advice, err := s.ask(ctx, from, s.to, reserve)
	if err != nil {
		advice = Advice{Contenders: s.advice.Contenders, Limited: s.advice.Limited}
		if reserve {
			advice.Delay = adviceLife
		}
	}
	wait.Sleep(ctx, advice.Delay)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.advice.Limited { // a new limit does not charge for earlier copying
		s.credit = 0
	}
	s.credit += advice.Bytes
	s.advice, s.askedAt = advice, time.Now()
}

// admit starts a step, or returns how long it must still wait.
func (s *Stream) admit(step Step) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.contenders = s.advice.Contenders; step.Busy {
		s.contenders = max(s.contenders, 1)
	}
	switch {
	case s.steady:
		if s.contenders > 0 && s.running >= width {
			if rest := time.Until(s.restUntil); rest > 0 {
				return rest
			}
			s.running = 0
		}
		s.running, s.restUntil = s.running+1, time.Now().Add(maxRest)
	case s.burstLeft > 0:
		s.burstLeft--
	case s.contenders > 0:
		if rest := time.Until(s.restUntil); rest > 0 {
			return rest
		}
		s.burstLeft, s.rest, s.restUntil = burst-1, 0, time.Now().Add(maxRest)
	}
	s.credit -= step.Bytes
	return 0
}
