package core

import (
	"time"

	inflight "github.com/gabion-storage/gabion/server/primary/internal/window"
)

const (
	// contendedWindow is how many bytes of large requests a volume keeps in flight on a shared disk,
	// unless their latency shows that more would not queue.
	contendedWindow = 1 << 20
	// soloWindow applies otherwise. It bounds the backlog that a new neighbour finds, whose
	// requests might complete too rarely for the disk to count as shared.
	soloWindow = 16 << 20
	// Requests below largeRequest bytes do not count and never wait. They cannot fill a disk's
	// queue, and would otherwise wait behind their own volume's bulk transfers.
	largeRequest = 64 << 10
)

// fairness bounds a volume's data in flight, tightly while other volumes use its disks. See
// "Sharing a disk" in server/primary/LOAD.md.
type fairness struct {
	on       bool
	inFlight int64  // bytes of the running and syncing requests that started in this round
	round    uint64 // see tick
	moved    bool   // a request left the window since the last tick
	waiting  waitList

	shared inflight.Window     // applies while on
	ended  []inflight.Transfer // since the last Take, which knows the time

	stuck int64 // bytes of the requests of earlier rounds that are still in flight
	eased bool  // one of them ended since the last tick
	hung  bool  // none of them has ended for a whole tick
}

func newFairness() fairness { return fairness{shared: inflight.New(contendedWindow, soloWindow)} }

// SharesDisk says, before a Tick, whether another volume is using a disk of this one.
func (c *Core) SharesDisk(shared bool) { c.fairness.on = shared }

func (s *fairness) open() bool {
	return s.hung || s.inFlight < s.shared.Size() || !s.on && s.inFlight < soloWindow
}

// enter counts a request that has started.
func (s *fairness) enter(op *Op, now time.Duration) {
	if n := transferred(op.Req); n >= largeRequest {
		op.weight, op.round, op.startTime = n, s.round, unknown
		// A request beyond the window, or one that reaches no disk, says nothing about the window.
		if s.on && s.inFlight < s.shared.Size() && op.IOs[0].Copy != nil {
			op.startTime = now
		}
		s.inFlight += n
	}
}

// measure notes the end of a request for observe.
func (s *fairness) measure(op *Op, limited bool) {
	if op.startTime != unknown {
		s.ended = append(s.ended, inflight.Transfer{Bytes: op.weight, Start: op.startTime, Limited: limited})
	}
}

func (s *fairness) observe(now time.Duration) {
	for _, t := range s.ended {
		t.End = now
		s.shared.Observe(t)
	}
	s.ended = s.ended[:0]
}

func (s *fairness) leave(op *Op) {
	if op.round == s.round {
		s.inFlight -= op.weight
		s.moved = true
	} else {
		s.stuck -= op.weight
		s.eased, s.hung = true, false
	}
	op.weight = 0
}

// AwaitsBuffer reports that a started read waits for its client to consume earlier replies. It
// occupies no disk meanwhile, so it leaves the window.
func (c *Core) AwaitsBuffer(op *Op) {
	op.age.exempt = true
	op.leaveBacklog()
	if op.weight > 0 {
		c.fairness.leave(op)
	}
}

// tick empties a window that has stood still. If its requests stand still for another tick, it
// suspends the window: each further request to a hung replica would block it again. Congestion
// explains a standstill.
func (s *fairness) tick(congested bool) {
	s.hung = s.stuck > 0 && !s.eased && !congested
	if !s.moved && !congested {
		s.stuck += s.inFlight
		s.inFlight = 0
		s.round++
	}
	s.moved, s.eased = false, false
}

// withinWindow reports whether a request may start without yielding to other volumes.
func (c *Core) withinWindow(op *Op) bool {
	op.inWindow = op.inWindow || transferred(op.Req) < largeRequest || c.count[opYielding] == 0 && c.fairness.open()
	return op.inWindow
}

// releaseYielding makes the next yielding request ready, if it may start.
func (c *Core) releaseYielding() bool {
	s := &c.fairness
	var op *Op
	if c.mayOverrunWindow() {
		op = s.waiting.overdue(c.clock.latest)
	}
	if op == nil && c.count[opYielding] > 0 && s.open() {
		op = s.waiting.next()
	}
	if op == nil {
		return false
	}
	op.inWindow = true
	c.setState(op, opReady)
	return true
}
