package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// waitList holds the requests that wait for a rate limit. They keep their range locks, so a delayed
// write stays ahead of its resend.
//
// Requests of devices with a request timeout have a deadline. They have their own list and alternate
// with the others, so that another client's long queue does not push them to it.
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

// deadline returns when the oldest request of a device with a timeout must start, or unknown.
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

// Throttles reports whether the volume has rate limits. If so, the driver calls Now before Submit,
// because deadlines count from then. Otherwise they may come up to a tick early.
func (c *Core) Throttles() bool { return c.throttle.limits != block.Limits{} }

// HeldUntil returns when the driver must next call Now and Take for a throttled request.
func (c *Core) HeldUntil() (at time.Duration, held bool) {
	if c.count[opThrottled] == 0 || !c.Active() {
		return 0, false
	}
	return min(c.throttle.waiting.deadline(), c.throttle.paidUntil()), true
}

// Overrun starts a connection's throttled requests beyond the limits. The driver calls it when they
// keep further requests of a device with a timeout in the socket, where no deadline covers them.
func (c *Core) Overrun(cn *Conn) {
	for op := cn.firstOp; op != nil && c.count[opThrottled] > 0; op = op.nextConn {
		if op.state == opThrottled {
			op.charged = true
			c.throttle.overruns++
			c.setState(op, opReady)
		}
	}
}

// held reports whether ops of this state could start but are held back.
func (s opState) held() bool { return s == opThrottled || s == opYielding }

func (c *Core) held() int { return c.count[opThrottled] + c.count[opYielding] }

// releaseHeld makes one held request ready, and reports whether there was one that may proceed.
func (c *Core) releaseHeld() bool {
	return c.held() > 0 && c.Active() && (c.queues.release(c) || c.throttle.release(c))
}
