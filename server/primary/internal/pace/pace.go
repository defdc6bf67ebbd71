// Package pace decides when background copying may take its next step, so that it yields to clients
// and obeys the cluster's rate limit. See server/primary/PACING.md.
package pace

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/primary/core"
)

const adviceLife = 500 * time.Millisecond

// Advice is the metadata leader's answer about one stream of copying.
type Advice struct {
	// Contenders is the number of streams, this one included, that compete with clients for the
	// same node. It is 0 if no client is active there.
	Contenders int
	Limited    bool          // the cluster has a rate limit
	Bytes      int64         // reserved under that limit
	Delay      time.Duration // before the bytes may be copied, or before asking again
	ScrubRate  int64         // bytes per second that a scrub on the disk needs for its deadline
	Rebuilding bool          // another stream rebuilds or resyncs a live volume from or to either disk
}

// Ask fetches advice for copying between disks, and reserves bytes if reserve is set.
type Ask func(ctx context.Context, work core.Work, from, to block.DiskID, reserve bool) (Advice, error)

// Step is one comparison and copy of a range.
type Step struct {
	From  block.DiskID
	Bytes int64 // the length of the range
	Busy  bool  // clients are active on this server, which the leader may not know yet
}

// Result is the outcome of an admitted step.
type Result struct {
	Unused int64         // the part of its range that needed no copying
	Took   time.Duration // 0: it did not run
	// Rest is how long a stream that yields to clients pauses now, for each contending stream.
	Rest time.Duration
}

// Stream paces one kind of work from one server to one disk. It is safe for concurrent use.
type Stream struct {
	to       block.DiskID
	work     core.Work
	superior *Stream   // that goes first, or nil
	began    time.Time // the origin of the gate's times
	ask      Ask
	turn     chan struct{} // held by the first waiter; guards advice and askedAt
	advice   Advice
	askedAt  time.Time
	finished chan struct{} // wakes the first waiter

	mu     sync.Mutex
	credit int64 // reserved bytes, less those of admitted steps
	gate   gate
}

// Streams are a server's streams to one disk, by core.Work.
type Streams [core.WorkKinds]*Stream

// NewStreams returns the streams to a disk.
func NewStreams(to block.DiskID, ask Ask) *Streams {
	var all Streams
	for work := range core.WorkKinds {
		all[work] = &Stream{
			to: to, work: work, began: time.Now(), ask: ask, gate: newGate(work),
			turn: make(chan struct{}, 1), finished: make(chan struct{}, 1),
		}
	}
	all[core.WorkSnapshotRebuild].superior = all[core.WorkRebuild]
	all[core.WorkScrub].superior = all[core.WorkRebuild]
	return &all
}

// Wait blocks until the step may start, and returns its permit. That is zero if ctx ended first.
// Waiters are admitted in order.
func (s *Stream) Wait(ctx context.Context, step Step) core.Permit {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return core.Permit{}
	}
	for ctx.Err() == nil {
		if time.Since(s.askedAt) >= adviceLife || s.needsCredit() {
			s.refresh(ctx, step.From)
			continue
		}
		permit, rest := s.admit(step)
		if rest <= 0 {
			return permit
		}
		wait.SleepOr(ctx, min(rest, maxRest), s.finished) // the conditions may change meanwhile
	}
	return core.Permit{}
}

// Done ends an admitted step.
func (s *Stream) Done(ticket core.Ticket, r Result) {
	s.mu.Lock()
	s.credit += r.Unused
	s.gate.done(time.Since(s.began), ticket, r)
	s.mu.Unlock()
	select {
	case s.finished <- struct{}{}:
	default:
	}
}

// active reports whether a step waits, runs or has just ended.
func (s *Stream) active() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.turn) > 0 || s.gate.active(time.Since(s.began))
}

// Contended reports whether clients were active when the last step was admitted.
func (s *Stream) Contended() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.gate.contenders > 0
}

func (s *Stream) needsCredit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.advice.Limited && s.credit <= 0
}

// refresh fetches advice and waits out its delay. Without an answer, the last advice still holds,
// except that the stream stops waiting for other servers.
func (s *Stream) refresh(ctx context.Context, from block.DiskID) {
	reserve := s.needsCredit()
	advice, err := s.ask(ctx, s.work, from, s.to, reserve)
	if err != nil {
		advice = Advice{Contenders: s.advice.Contenders, Limited: s.advice.Limited, ScrubRate: s.advice.ScrubRate}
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
func (s *Stream) admit(step Step) (core.Permit, time.Duration) {
	c := conditions{contenders: s.advice.Contenders, outranked: s.superior != nil && (s.advice.Rebuilding || s.superior.active())}
	if step.Busy {
		c.contenders = max(c.contenders, 1)
	}
	if s.work == core.WorkScrub {
		c.rate = s.advice.ScrubRate
		if c.outranked { // it yields as it does to clients while there is time
			c = conditions{contenders: max(c.contenders, 1)}
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gate.conditions = c
	ticket, rest := s.gate.admit(time.Since(s.began), step.Bytes)
	if rest <= 0 {
		s.credit -= step.Bytes
	}
	return core.Permit{Ticket: ticket, Window: s.gate.width()}, rest
}
