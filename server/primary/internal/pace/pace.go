// Package pace decides when background copying may take its next step, so that it yields to clients
// and obeys the cluster's rate limit. See server/primary/PACING.md.
package pace

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/internal/window"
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

// MaxWindow is the most steps that a stream runs at a time.
const MaxWindow = 16

const (
	// The least steps that a stream of copies may run at a time. A scrub starts from one.
	idleFloor, contendedFloor = 4, 2
	// burst is how many steps of balancing start together while clients are active. They overlap,
	// and so disturb clients for little longer than one.
	burst = 4
	// maxRest bounds the pause after a burst, so that work advances under any load.
	maxRest = 200 * time.Millisecond
	// outrankedRest is the pause after a step of a snapshot while a live volume is rebuilt.
	outrankedRest = time.Second
	// For the last clientShare of each shareCycle, a scrub yields to clients whatever its rate.
	clientShare, shareCycle = 100 * time.Millisecond, 500 * time.Millisecond
	// catchUp is how much lost time a scrub may make up for: that share, and timers that fire late.
	catchUp = clientShare + 20*time.Millisecond
	// A step may never report back. It stops counting after this multiple of the duration of recent
	// steps, within these limits.
	timeoutFactor          = 4
	minTimeout, maxTimeout = 200 * time.Millisecond, 5 * time.Second
)

// conditions is what a stream must consider besides its own steps.
type conditions struct {
	contenders int   // as in Advice
	rate       int64 // bytes per second that it should reach even beside clients
	outranked  bool  // more important copying uses one of its disks
}

// flight is an admitted step that has not reported back.
type flight struct {
	ticket    core.Ticket
	began     time.Duration
	contended bool
}

// gate decides when the steps of a stream start. It reads no clock, and is not safe for concurrent
// use.
type gate struct {
	work core.Work
	conditions

	// The windows count steps. Beside clients, a step takes longer and may be split into pieces.
	idle, contended window.Window
	full            bool // the first waiter waits for the window

	tickets core.Ticket
	flights []flight      // oldest first
	slowest time.Duration // of recent steps
	endedAt time.Duration // of the last step

	burstLeft int           // steps that may still join the current burst
	rest      time.Duration // the longest that a step of the current burst asked for
	paidUntil time.Duration // the time that admitted steps account for, at the rate
}

func newGate(work core.Work) gate {
	g := gate{work: work, idle: window.New(idleFloor, MaxWindow), contended: window.New(contendedFloor, MaxWindow), slowest: minTimeout}
	if work == core.WorkScrub {
		g.idle, g.contended = window.New(1, MaxWindow), window.New(1, MaxWindow)
	}
	return g
}

func (g *gate) window(contended bool) *window.Window {
	if contended {
		return &g.contended
	}
	return &g.idle
}

// width returns how many steps may run at a time, unless the stream rests.
func (g *gate) width() int { return int(g.window(g.contenders > 0).Size()) }

// admit starts a step, or returns how long it must wait unless another ends first.
func (g *gate) admit(now time.Duration, bytes int64) (_ core.Ticket, wait time.Duration) {
	g.expire(now)
	due := now + maxTimeout
	if g.rate > 0 {
		due = g.paidUntil + time.Duration(bytes)*time.Second/time.Duration(g.rate)
	}
	hurryAt := due
	if left := shareCycle - now%shareCycle; left <= clientShare {
		hurryAt = max(due, now+left)
	}
	switch rests := g.outranked || g.contenders > 0 && g.work.Yields(); {
	case !rests, now >= hurryAt:
		wait = g.untilFewer(now, g.width())
		g.full, g.rest = wait > 0, 0
	default:
		wait, g.full = min(g.joinBurst(now), hurryAt-now), false
	}
	if wait > 0 {
		return 0, wait
	}
	g.tickets++
	g.paidUntil = min(max(due, now-catchUp), now)
	g.flights = append(g.flights, flight{g.tickets, now, g.contenders > 0})
	return g.tickets, 0
}

// joinBurst adds a step to the current burst or starts the next, or returns how long it must wait.
func (g *gate) joinBurst(now time.Duration) time.Duration {
	if g.burstLeft > 0 {
		g.burstLeft--
		return 0
	}
	rest := min(g.rest*time.Duration(g.contenders), maxRest)
	if g.outranked {
		rest = outrankedRest
	}
	if wait := max(g.untilFewer(now, 1), g.endedAt+rest-now); wait > 0 {
		return wait
	}
	if g.rest = 0; g.work == core.WorkBalance {
		g.burstLeft = burst - 1
	}
	return 0
}

// untilFewer returns 0 if fewer than n steps run, and otherwise the time until the oldest expires.
func (g *gate) untilFewer(now time.Duration, n int) time.Duration {
	if len(g.flights) < n {
		return 0
	}
	return g.expiry(g.flights[0]) - now
}

func (g *gate) expiry(f flight) time.Duration {
	return f.began + min(max(timeoutFactor*g.slowest, minTimeout), maxTimeout)
}

func (g *gate) expire(now time.Duration) {
	g.flights = slices.DeleteFunc(g.flights, func(f flight) bool { return now >= g.expiry(f) })
}

// active reports whether a step runs or has just ended.
func (g *gate) active(now time.Duration) bool {
	g.expire(now)
	return len(g.flights) > 0 || g.endedAt > 0 && now-g.endedAt < maxRest
}

// done ends a step, which may have expired or ended before.
func (g *gate) done(now time.Duration, ticket core.Ticket, r Result) {
	if i := slices.IndexFunc(g.flights, func(f flight) bool { return f.ticket == ticket }); i >= 0 {
		if r.Took > 0 {
			g.window(g.flights[i].contended).Observe(window.Transfer{Bytes: 1, Start: now - r.Took, End: now, Limited: g.full})
		}
		g.flights = slices.Delete(g.flights, i, i+1)
	}
	if r.Took > 0 {
		g.slowest = max(r.Took, g.slowest-g.slowest/8)
		g.endedAt, g.burstLeft, g.rest = now, 0, max(g.rest, r.Rest)
	}
}
