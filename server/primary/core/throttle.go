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
