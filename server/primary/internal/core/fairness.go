package core

const (
	// contendedWindow is how many bytes of large requests a volume keeps in flight on a shared disk.
	// Another volume's request queues behind no more than this in sockets, links and devices.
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

	stuck int64 // bytes of the requests of earlier rounds that are still in flight
	eased bool  // one of them ended since the last tick
	hung  bool  // none of them has ended for a whole tick
}

// SharesDisk says, before a Tick, whether another volume is using a disk of this one.
func (c *Core) SharesDisk(shared bool) { c.fairness.on = shared }

func (s *fairness) open() bool {
	return s.hung || s.inFlight < contendedWindow || !s.on && s.inFlight < soloWindow
}

// enter counts a request that has started.
func (s *fairness) enter(op *Op) {
	if n := transferred(op.Req); n >= largeRequest {
		op.weight, op.round = n, s.round
		s.inFlight += n
	}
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
	if op.weight > 0 {
		c.fairness.leave(op)
	}
}

// tick empties a window that has stood still. If its requests stand still for another tick, it
// suspends the window: each further request to a hung replica would block it again.
func (s *fairness) tick() {
	s.hung = s.stuck > 0 && !s.eased
	if !s.moved {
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
	op := s.waiting.overdue(c.clock.latest)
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
