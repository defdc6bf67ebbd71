package core

import (
	"slices"
	"time"
)

// quietBeforeWake is how long a volume must be quiet before its next request needs admission.
const quietBeforeWake = time.Second

// WakesUp reports whether a client's request is about to end a quiet time.
func (c *Core) WakesUp() bool {
	op := c.lists[opReady].head
	return c.requests == c.idle.requests && c.clock.tick-c.idle.since >= quietBeforeWake &&
		op != nil && op.repair == nil && !c.paused && c.over == nil
}

// Stuck reports whether the volume's requests cause no work now, because they wait for space, for
// the metadata service or for a replica that cannot be marked out.
func (c *Core) Stuck() bool {
	return c.Running() == 0 && (c.count[opSpace] > 0 || c.allocation.deferred || c.reads.deferred ||
		slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.markOutRefused || rep.strandedFor > 0 }))
}

// Pause blocks requests that have not started, until Resume.
func (c *Core) Pause() { c.paused = true }

// Resume ends a Pause.
func (c *Core) Resume() {
	c.paused = false
	c.wake(opBlocked)
}

// WakeupAdmitted reports that the volume's first request was admitted, which ends its quiet time.
func (c *Core) WakeupAdmitted() { c.idle.since = c.clock.tick }

// Requests returns the number of requests answered so far.
func (c *Core) Requests() int64 { return c.requests }

// Ticks returns the number of calls of Tick so far.
func (c *Core) Ticks() int { return c.ticks }

// SealQueued says that a replica's seal entered or left the queue. Time spent there is no sign of a
// hung disk.
func (c *Core) SealQueued(rep *Replica, queued bool) {
	rep.seal.queued, rep.seal.tick = queued, c.ticks
}

// MapReadAdmitted says that ReadMap is sent only now. The confirmed grant counts from here:
// otherwise it would expire in a long queue, every time.
func (c *Core) MapReadAdmitted() { c.reads.askedAt = c.clock.leaseStart() }
