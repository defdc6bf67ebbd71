package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// burstTime is the burst allowance: a volume saves up unused limits for this long.
const burstTime = 500 * time.Millisecond

// throttle enforces a volume's rate limits. It charges each request at most once, however often the
// request is retried. See "Rate limits" in server/primary/LOAD.md.
type throttle struct {
	limits          block.Limits
	requests, bytes bucket
	waiting         waitList

	waited    time.Duration // total time in which a request was waiting
	waitingAt time.Duration // up to which waited is counted, if wasHeld
	wasHeld   bool
	overruns  int64 // requests that started at their deadline, beyond the limits
}

// bucket is a token bucket, stored as the time at which its debt is repaid. A request starts when
// there is no debt and is charged afterwards, so it may be larger than the burst allowance.
type bucket struct{ paidUntil time.Duration }

// charge takes n units from a bucket that gains rate units a second. A rate of 0 is no limit.
func (b *bucket) charge(now time.Duration, n, rate int64) {
	if rate == 0 {
		return
	}
	b.paidUntil = max(b.paidUntil, now-burstTime) + time.Duration((n*int64(time.Second)+rate/2)/rate)
}

// Limits returns the rate limits in effect.
func (c *Core) Limits() block.Limits { return c.throttle.limits }

// setLimits forgives the debt, which was measured at the old rates.
func (t *throttle) setLimits(now time.Duration, l block.Limits) {
	if l != t.limits {
		t.limits = l
		t.requests.paidUntil, t.bytes.paidUntil = min(t.requests.paidUntil, now), min(t.bytes.paidUntil, now)
	}
}

func (t *throttle) paidUntil() time.Duration { return max(t.requests.paidUntil, t.bytes.paidUntil) }

func (t *throttle) charge(now time.Duration, op *Op) {
	op.charged = true
	t.requests.charge(now, 1, t.limits.IOPS)
	t.bytes.charge(now, transferred(op.Req), t.limits.Throughput)
}

// transferred returns the bytes of data that a request reads or writes.
func transferred(r *block.Request) int64 {
	if r.Op == block.OpRead || r.Op == block.OpWrite {
		return r.Length
	}
	return 0
}

// admits reports whether the limits let a request start now, and charges it once if so.
func (t *throttle) admits(c *Core, op *Op) bool {
	switch {
	case op.charged:
	case t.limits == block.Limits{}:
		op.charged = true
	case c.count[opThrottled] == 0 && c.clock.latest >= t.paidUntil():
		t.charge(c.clock.latest, op)
	}
	return op.charged
}

// release makes the next throttled request ready, if it may start. An overdue one is not
// charged: its debt would outlast the overload and keep the volume below its limits.
func (t *throttle) release(c *Core) bool {
	op := t.waiting.overdue(c.clock.latest)
	switch {
	case c.count[opThrottled] > 0 && c.clock.latest >= t.paidUntil():
		op = t.waiting.next()
		t.charge(c.clock.latest, op)
	case op != nil:
		op.charged = true
		t.overruns++
	default:
		return false
	}
	c.setState(op, opReady)
	return true
}

// countWait adds up the time in which at least one request was throttled.
func (t *throttle) countWait(c *Core) {
	if t.wasHeld {
		t.waited += c.clock.latest - t.waitingAt
	}
	t.waitingAt, t.wasHeld = c.clock.latest, c.count[opThrottled] > 0
}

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
