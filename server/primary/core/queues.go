package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	inflight "github.com/gabion-storage/gabion/server/primary/internal/window"
)

// A volume keeps only as many requests in flight as its links and disks work off in a short time.
// The rest wait here, where they delay no other volume. See "Queues" in server/primary/LOAD.md.

// queueKind separates requests that may wait for different things, or whose durations differ widely.
type queueKind uint8

const (
	smallReads queueKind = iota
	smallWrites
	discards
	largeReads
	largeWrites
	queueKinds
)

const (
	largeRequest = 64 << 10
	// The bytes of large requests in flight lie between these bounds.
	minWindow = 1 << 20
	maxWindow = 16 << 20
	// soloQueue is a latency that is always acceptable while no other volume uses the disks.
	soloQueue = 50 * time.Millisecond

	minDepth    = 8  // enough for a disk to sort requests, and for writes to share a commit
	promptTicks = 1  // an answer of this age took less than 400 ms
	slackTicks  = 50 // a bound on the depth ends when it has not been reached for so long
	// stuckTicks is the standstill of a replica after which requests to others pass the bounds.
	stuckTicks = 3
)

func kindOf(r *block.Request) queueKind {
	switch large := r.Length >= largeRequest; {
	case r.Op == block.OpRead && large:
		return largeReads
	case r.Op == block.OpRead:
		return smallReads
	case r.Op == block.OpWrite && large:
		return largeWrites
	case r.Op == block.OpWrite:
		return smallWrites
	}
	return discards // a FLUSH joins no queue
}

func (k queueKind) large() bool { return k >= largeReads }

// queue bounds the requests of one kind in flight: large ones by their bytes, others by their number.
type queue struct {
	waiting  opList // in order of arrival
	inFlight int64  // bytes or requests

	window inflight.Window
	ended  []inflight.Transfer // since the last Take, which knows the time

	depth int64 // 0: no bound
	slack int   // ticks since depth was last reached
}

// queues holds a volume's queue of each kind. A request that waits in one keeps its range lock.
type queues struct {
	of     [queueKinds]queue
	timing int  // large requests that are unanswered or in ended
	stuck  bool // a replica stands still
}

func newQueues() (s queues) {
	for k := largeReads; k < queueKinds; k++ {
		s.of[k].window = inflight.New(minWindow, maxWindow)
		s.of[k].window.Accept(soloQueue)
	}
	return s
}

// narrowWrites returns the bounds on writes to their floors, before a slow replica receives them.
func (s *queues) narrowWrites() {
	s.of[largeWrites].window = inflight.New(minWindow, maxWindow)
	s.of[smallWrites].depth, s.of[smallWrites].slack = minDepth, 0
}

// SharesDisk says, before a Tick, whether another volume is using a disk of this one.
func (c *Core) SharesDisk(shared bool) {
	accepted := soloQueue
	if shared {
		accepted = 0
	}
	for k := largeReads; k < queueKinds; k++ {
		c.queues.of[k].window.Accept(accepted)
	}
}

func (s *queues) open(k queueKind) bool {
	q := &s.of[k]
	if k.large() {
		return q.inFlight < q.window.Size()
	}
	return q.depth == 0 || q.inFlight < q.depth
}

// admits reports whether a planned request may start. A handover releases no request from a
// queue, so the reads that it still starts must not join one.
func (s *queues) admits(c *Core, op *Op) bool {
	return op.admitted || s.of[op.kind].waiting.head == nil && s.open(op.kind) || s.stuck && !op.needsStuckReplica() ||
		c.handover == handoverDraining
}

func (op *Op) needsStuckReplica() bool {
	for i := range op.IOs {
		if rep := op.IOs[i].Replica; rep != nil && rep.stuck() {
			return true
		}
	}
	return false
}

func (rep *Replica) stuck() bool { return rep.syncable() && rep.liveness.still >= stuckTicks }

// release makes the oldest request of an open queue ready, and reports whether there was one.
func (s *queues) release(c *Core) bool {
	for k := range queueKinds {
		if op := s.of[k].waiting.head; op != nil && s.open(k) {
			op.admitted = true
			c.setState(op, opReady)
			return true
		}
	}
	return false
}

// enter counts a request that has started.
func (s *queues) enter(op *Op, now time.Duration) {
	op.weight, op.startTime = 1, unknown
	if op.kind.large() {
		// A request beyond the window, or one that reaches no disk, says nothing about the window.
		if op.weight = op.Req.Length; s.open(op.kind) && op.IOs[0].Replica != nil {
			op.startTime = now
		}
	}
	s.of[op.kind].inFlight += op.weight
}

func (s *queues) leave(op *Op) {
	q := &s.of[op.kind]
	if op.startTime != unknown {
		q.ended = append(q.ended, inflight.Transfer{Bytes: op.weight, Start: op.startTime, Limited: q.waiting.head != nil})
		s.timing++
	}
	q.inFlight -= op.weight
	op.weight = 0
}

// observe tells the windows of the large requests that have ended.
func (s *queues) observe(now time.Duration) {
	for k := largeReads; k < queueKinds; k++ {
		q := &s.of[k]
		for _, t := range q.ended {
			t.End = now
			q.window.Observe(t)
		}
		s.timing -= len(q.ended)
		q.ended = q.ended[:0]
	}
}

// adjustDepth takes the age of a request that is not large, when its last IO has succeeded. A
// request that was queued for long lowers the bound by one, and a prompt one raises it.
func (s *queues) adjustDepth(k queueKind, age int) {
	switch q := &s.of[k]; {
	case age >= queuedTicks && s.open(k):
		q.depth, q.slack = max(q.inFlight-1, minDepth), 0
	case age >= queuedTicks:
		q.depth = max(q.depth-1, minDepth)
	case age <= promptTicks && q.depth > 0 && q.waiting.head != nil:
		q.depth++
	}
}

// tick lifts bounds that are no longer needed. While a replica stands still, its requests
// fill the queues, so the waiting ones are examined again: they may need other replicas.
func (s *queues) tick(c *Core) {
	s.stuck = slices.ContainsFunc(c.replicas, (*Replica).stuck)
	for k := range queueKinds {
		q := &s.of[k]
		if q.slack++; !s.open(k) {
			q.slack = 0
		}
		if q.slack >= slackTicks {
			q.depth = 0
		}
	}
	if s.stuck {
		s.wakeAll(c)
	}
}

// wakeAll schedules all requests that wait in a queue to be examined again.
func (s *queues) wakeAll(c *Core) {
	for k := range queueKinds {
		for waiting := &s.of[k].waiting; waiting.head != nil; {
			c.setState(waiting.head, opReady)
		}
	}
}

// LacksBuffer reports that a started read must wait for memory, typically until its client consumes
// earlier replies. It gives up its place in the queue and its replicas, and repairs may overtake it.
// Seals and repairs would otherwise wait for it, and could block the read that has the memory. When
// the wait ends, the driver reports the IOs as finished without executing them, and the core starts
// the read again.
func (c *Core) LacksBuffer(op *Op) {
	op.unbuffered, op.startTime, c.reorder = true, unknown, true
	c.queues.leave(op)
	for i := range op.IOs {
		if io := &op.IOs[i]; io.Replica != nil {
			io.Replica.busy--
			io.Replica = nil
		}
	}
}
