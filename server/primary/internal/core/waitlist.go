package core

import (
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// waitList holds requests that could start but are held back, for a rate limit or for other
// volumes. They keep their range locks, so a delayed write stays ahead of its resend.
//
// Requests of clients that resend have a deadline. They have their own list and alternate with the
// others, so that a plain client's long queue does not push them to it.
type waitList struct {
	plain, resending opList // each in order of arrival
	plainNext        bool
}

func (w *waitList) of(op *Op) *opList {
	if op.resends {
		return &w.resending
	}
	return &w.plain
}

// next returns the request whose turn it is, which the caller must remove. There must be one.
func (w *waitList) next() *Op {
	op := w.resending.head
	if op == nil || w.plainNext && w.plain.head != nil {
		op = w.plain.head
	}
	w.plainNext = op.resends
	return op
}

// deadline returns when the oldest request of a resending client must start, or unknown.
func (w *waitList) deadline() time.Duration {
	if op := w.resending.head; op != nil {
		return op.submitted + block.MaxThrottleDelay
	}
	return unknown
}

// overdue returns a request that has reached its deadline, or nil.
func (w *waitList) overdue(now time.Duration) *Op {
	if now < w.deadline() {
		return nil
	}
	return w.resending.head
}

// insert adds an op in order of arrival. That is at the end unless it waited for its range lock.
func (l *opList) insert(op *Op) {
	after := l.tail
	for after != nil && after.submitted > op.submitted {
		after = after.prev
	}
	if after == l.tail {
		l.push(op)
		return
	}
	link := &l.head
	if after != nil {
		link = &after.next
	}
	op.prev, op.next = after, *link
	op.next.prev, *link = op, op
}

// Throttles reports whether the volume has limits or shares a disk. If so, the driver calls Now
// before Submit, because deadlines count from then. Otherwise they may come up to a tick early.
func (c *Core) Throttles() bool { return c.throttle.limits != block.Limits{} || c.fairness.on }

// HeldUntil returns when the driver must next call Now and Take for a request that is held back.
func (c *Core) HeldUntil() (at time.Duration, held bool) {
	if c.held() == 0 || !c.Active() {
		return 0, false
	}
	at = c.throttle.waiting.deadline()
	if c.mayOverrunWindow() {
		at = min(at, c.fairness.waiting.deadline())
	}
	if c.count[opThrottled] > 0 {
		at = min(at, c.throttle.paidUntil())
	}
	return at, at != unknown
}

// lendDeadline gives a queued request's deadline to the plain clients' requests that it waits for,
// directly or through others.
func (c *Core) lendDeadline(op *Op) {
	c.locks.visit(&op.lock, func(e *lockEntry, blocker *Op) {
		if blocker.resends || blocker.Req == nil || e.order > op.lock.order {
			return
		}
		if blocker.state.held() {
			c.list(blocker).remove(blocker)
		}
		blocker.resends, blocker.submitted = true, op.submitted
		if blocker.state.held() {
			c.list(blocker).insert(blocker)
		}
		if e.blockers > 0 {
			c.lendDeadline(blocker)
		}
	})
}

// Hurry starts the held requests that have a deadline, and lets those in the range lock follow
// them. The driver calls it before a handover, which would close the connection of a request that
// is too old to be passed on.
func (c *Core) Hurry() {
	if c.held() == 0 {
		return
	}
	for _, a := range c.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if op.resends && (op.state.held() || op.state == opQueued) {
					op.charged, op.inWindow, op.hurried = true, true, true
					c.unhold(op)
				}
			}
		}
	}
}

// Overrun starts a connection's throttled requests beyond the limits. The driver calls it when they
// keep a resending client's further requests in the socket, where no deadline covers them.
func (c *Core) Overrun(cn *Conn) {
	for op := cn.firstOp; op != nil && c.count[opThrottled] > 0; op = op.nextConn {
		if op.state == opThrottled {
			op.charged = true
			c.throttle.overruns++
			c.unhold(op)
		}
	}
}

func (c *Core) unhold(op *Op) {
	if op.state.held() {
		c.setState(op, opReady)
	}
}

// held reports whether ops of this state could start but are held back.
func (s opState) held() bool { return s >= opThrottled && s <= opYielding }

func (c *Core) held() int { return c.count[opThrottled] + c.backlogged() + c.count[opYielding] }

// releaseHeld makes one held request ready, and reports whether there was one that may proceed.
func (c *Core) releaseHeld() bool {
	return c.held() > 0 && c.Active() && (c.releaseBacklogged(&c.readBacklog) || c.releaseBacklogged(&c.writeBacklog) ||
		c.releaseDiscard() || c.releaseYielding() || c.releaseThrottled())
}
