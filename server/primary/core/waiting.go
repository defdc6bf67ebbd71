package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file finds out what a volume's slowest request waits for. It decides nothing. See "Long
// waits" in server/primary/LATENCY.md.

const (
	// LongWait is the age at which a request is reported.
	LongWait = 5 * time.Second
	// StuckWait is how long a request may wait outside any queue, and without progress of the
	// replicas that it waits for, before its volume counts as blocked.
	StuckWait = 30 * time.Second

	// A wait stays reported for waitShownTicks, so that a series of them is reported without gaps.
	waitShownTicks = int((LongWait + time.Second) / TickEvery)
	// From explainedTicks on, the ages restart at zero if a problem of the volume explains them.
	explainedTicks = 5
)

// WaitReason is what a request waits for.
type WaitReason uint8

// The reasons of a Wait.
const (
	WaitNone     WaitReason = iota
	WaitReplica             // its answer to a read, a write or another call
	WaitFlush               // of a replica
	WaitLease               // from a replica
	WaitMetadata            // the metadata service
	WaitQueue               // earlier requests or repairs
	WaitBackup              // data of a live restore
)

// Wait describes a request, or a new connection, that has waited for LongWait or more.
type Wait struct {
	Reason WaitReason
	// Disk has the replica. For WaitQueue it is the one that earlier requests wait for, or zero.
	Disk       block.DiskID
	Age        time.Duration
	Connection bool
	Stuck      bool // see StuckWait
}

// age counts the ticks for which a request or a connection has waited.
type age struct {
	ticks  int
	queued int // those of them behind other requests
}

func (a *age) tick(queued bool) {
	if a.ticks++; queued {
		a.queued++
	}
}

// active returns the ticks outside any queue.
func (a age) active() int { return a.ticks - a.queued }

// waiter is a request, or else a connection, with its age.
type waiter struct {
	age
	op   *Op
	conn *Conn
}

// longWait is the volume's latest long wait.
type longWait struct {
	Wait
	until    int // the tick at which it is no longer reported
	advanced int // the tick of the last progress that the slowest waiter has seen
}

// tick adds a tick to everything that clients wait for, and records the longest wait.
func (l *longWait) tick(c *Core) {
	var oldest, slowest waiter // by all ticks, and by the active ones
	l.eachWaiter(c, func(w waiter, a *age) {
		a.tick(l.isQueued(c, w))
		w.age = *a
		if w.ticks > oldest.ticks {
			oldest = w
		}
		if w.active() > slowest.active() {
			slowest = w
		}
	})
	if l.Stuck = false; c.ticks >= l.until {
		*l = longWait{}
	}
	if oldest.ticks < explainedTicks {
		return
	}
	if problem, _ := c.diagnose(); problem != "" {
		l.eachWaiter(c, func(_ waiter, a *age) { *a = age{} })
		*l = longWait{}
	} else if time.Duration(oldest.ticks)*TickEvery >= LongWait {
		l.Wait, l.until = l.describe(c, oldest, slowest), c.ticks+waitShownTicks
		l.judge(c, slowest)
	}
}

// judge decides whether the slowest waiter is stuck. Behind a busy disk, a request can wait for
// a minute while the disk works off its queue.
func (l *longWait) judge(c *Core, slowest waiter) {
	if _, rep := l.awaited(c, slowest.op); rep != nil {
		l.advanced = max(l.advanced, min(rep.liveness.advanced, c.ticks-rep.liveness.still))
	}
	l.Stuck = time.Duration(min(slowest.active(), c.ticks-l.advanced))*TickEvery >= StuckWait
}

// eachWaiter visits the new connections, and the requests that wait for more than a rate limit,
// free space or their own client.
func (l *longWait) eachWaiter(c *Core, visit func(waiter, *age)) {
	limited := c.count[opThrottled]+c.count[opSpace] > 0
	for _, a := range c.sessions.attachments {
		for _, cn := range a.conns {
			if cn.state == connWaiting {
				visit(waiter{conn: cn}, &cn.age)
			}
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if !op.unbuffered && op.state != opThrottled && op.state != opSpace && (op.state != opQueued || !limited) {
					visit(waiter{op: op}, &op.age)
				}
			}
		}
	}
}

// isQueued reports whether a waiter is behind other requests.
func (l *longWait) isQueued(c *Core, w waiter) bool {
	if w.op == nil {
		return slices.ContainsFunc(w.conn.in.conns, w.conn.waitsFor)
	}
	return w.op.state == opQueued || w.op.state.held() || w.op.state == opBlocked && c.paused
}

// describe blames the queue if the oldest waiter has spent most of its time there, unless the
// slowest one explains that queue.
func (l *longWait) describe(c *Core, oldest, slowest waiter) Wait {
	w := Wait{Age: time.Duration(oldest.ticks) * TickEvery, Connection: oldest.op == nil}
	var rep *Replica
	switch {
	case 2*oldest.active() > oldest.ticks:
		w.Reason, rep = l.awaited(c, oldest.op)
	case 2*slowest.active() > oldest.ticks:
		w.Reason, rep = l.awaited(c, slowest.op)
	case slowest.active() > 0:
		_, rep = l.awaited(c, slowest.op)
		fallthrough
	default:
		w.Reason = WaitQueue
	}
	if rep != nil {
		w.Disk = rep.Disk
	}
	return w
}

// awaited returns what an op waits for now. A nil op is a new connection.
func (l *longWait) awaited(c *Core, op *Op) (WaitReason, *Replica) {
	if op == nil {
		return l.obstacle(c, true)
	}
	switch op.state {
	case opRestoring:
		return WaitBackup, nil
	case opRunning:
		return WaitReplica, op.unanswered()
	case opSyncing:
		return WaitFlush, c.firstReplica(func(rep *Replica) bool {
			return slices.Contains(rep.sync.waiters, op) || slices.Contains(rep.sync.next, op)
		})
	case opAllocating:
		if phase := c.allocation.phase; phase == allocSealing || phase == allocRunning {
			return WaitReplica, c.firstReplica(func(rep *Replica) bool { return rep.allocate.running || rep.wanted && rep.state < replicaSealed })
		}
		return WaitMetadata, nil
	case opBlocked:
		return l.obstacle(c, op.Req.Op != block.OpWrite)
	}
	return WaitQueue, nil
}

// obstacle returns what keeps a blocked op or a new connection waiting.
func (l *longWait) obstacle(c *Core, needsLease bool) (WaitReason, *Replica) {
	if rep := c.firstReplica(func(rep *Replica) bool { return rep.required() && rep.lease.running && rep.lease.until <= c.clock.tick }); rep != nil && needsLease {
		return WaitLease, rep
	}
	if rep := c.firstReplica(func(rep *Replica) bool {
		return rep.required() && (rep.state == replicaSealing || rep.state == replicaAdmitted || rep.layout.call.running)
	}); rep != nil {
		return WaitReplica, rep
	}
	if c.commands.pending != nil || c.reads.running || c.reads.wanted {
		return WaitMetadata, nil
	}
	return WaitQueue, nil
}

// firstReplica returns a replica that matches, or nil. It prefers a local one, whose delay no
// network explains.
func (c *Core) firstReplica(matches func(*Replica) bool) (found *Replica) {
	for _, rep := range c.replicas {
		if matches(rep) && (found == nil || rep.local) {
			found = rep
		}
	}
	return found
}

// unanswered is like firstReplica, for the replicas that a running op waits for.
func (op *Op) unanswered() (found *Replica) {
	for i := range op.IOs {
		if io := &op.IOs[i]; !io.answered && io.Replica != nil && (found == nil || !io.remote) {
			found = io.Replica
		}
	}
	return found
}
