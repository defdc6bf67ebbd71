package core

import (
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// inherits reports whether a grant went to the node that held the previous one. The previous
// primary has then ended: a lock on the node's state admits only one process, and a process has
// only one active core per volume.
func (m *Map) inherits(before Map) bool {
	return m.Node == before.Node && m.Generation == before.Generation+1
}

const (
	// leaseDuration is how long the primary trusts a lease or a confirmed grant, counted from
	// before it was requested.
	leaseDuration = block.LeaseTime - block.LeaseMargin
	// renewBelow is the remaining lease time below which a read triggers a renewal.
	renewBelow = leaseDuration / 2
	// unknown is clock.exact when Now has not been called. It is later than any expiry.
	unknown = time.Duration(math.MaxInt64)
)

// leases decides when this primary may read and allocate. It answers a read only if no other primary
// can have written before the read arrived.
type leases struct {
	sameNode        bool          // the previous grant was this node's, so its primary has ended
	noStaleReaders  bool          // no previous primary can still serve reads
	began           time.Duration // a time after the grant was made
	grantValidUntil time.Duration // until then, a map read serves as a read lease
	asked           uint64        // lease requests so far, to any replica
}

// leaseState is a replica's read lease, and the call that renews it.
type leaseState struct {
	call
	askedAt time.Duration // when the pending lease was requested
	until   time.Duration // expiry; 0 if there is no lease
	// The values of leases.asked for the pending request, and for the last granted one.
	asked, granted uint64
}

func (l *leaseState) end() { l.until, l.granted = 0, 0 }

// arrival is the moment at which a request or a connection arrived, as the numbers of lease requests
// and map reads that had begun. A later one proves that no other primary had written at that moment,
// however late its answer comes.
type arrival struct{ leases, mapReads uint64 }

func (c *Core) arrival() arrival { return arrival{c.leases.asked, c.reads.started} }

// Now sets the time until the next Take. The clock must keep running while the machine is
// suspended, and must be read after the submitted requests arrived. Without Now, all leases count
// as expired.
func (c *Core) Now(now time.Duration) { c.clock.exact, c.clock.latest = now, max(c.clock.latest, now) }

// NeedsTime reports whether the next Take may check a lease or a rate limit, or time a request, and
// so needs a call of Now first.
func (c *Core) NeedsTime() bool {
	if c.clock.exact == unknown && (c.count[opThrottled]+c.queues.timing > 0 || c.Throttles() && c.count[opReady]+c.count[opQueued] > 0) {
		return true
	}
	return c.timed > 0 && c.count[opReady]+c.count[opQueued]+c.count[opBlocked]+c.count[opAllocating]+c.count[opSpace] > 0
}

// leaseStart returns the time from which a lease requested now is counted.
func (k *clock) leaseStart() time.Duration {
	if k.exact == unknown {
		return k.tick
	}
	return k.exact
}

// has reports whether a replica's lease is valid now, or was requested after an arrival. It
// renews the lease if that is due.
func (l *leases) has(c *Core, rep *Replica, since arrival) bool {
	if rep.lease.granted > since.leases {
		return true
	}
	left := rep.lease.until - c.clock.exact
	if left < renewBelow && rep.state >= replicaSealed && !rep.lease.running {
		l.asked++
		rep.lease.asked, rep.lease.askedAt = l.asked, c.clock.leaseStart()
		c.startCall(rep, &rep.lease.call, AskLease{Replica: rep})
	}
	return left > 0
}

// cover reports whether every required replica of a set has a lease. No other primary can then
// have written to its extent groups before the arrival, because it must first seal one of those replicas.
func (l *leases) cover(c *Core, set *replicaSet, since arrival) bool {
	ok := true
	for _, rep := range set.replicas {
		ok = (!rep.required() || l.has(c, rep, since)) && ok
	}
	return ok
}

// solePrimary reports whether no other primary can have allocated an extent group or grown the volume
// before an arrival. That requires sealing a replica, so leases from all replicas rule it out. If there
// is no replica, or one is unreachable, the metadata service confirms the grant instead.
func (l *leases) solePrimary(c *Core, since arrival) bool {
	allSealed, held := !c.allocation.addingReplicas(), true
	replicas := false
	for _, rep := range c.replicas {
		if rep.required() {
			replicas, allSealed, held = true, allSealed && rep.state >= replicaSealed, l.has(c, rep, since) && held
		}
	}
	if replicas && allSealed {
		return held
	}
	if c.allocation.proposesAhead() { // a successor could write to those extent groups without any delay
		return false
	}
	if c.reads.confirmed > since.mapReads {
		return true
	}
	left := l.grantValidUntil - c.clock.exact
	if left < renewBelow && !c.reads.running {
		c.reads.want()
	}
	return left > 0
}

// LeaseGranted takes the result of AskLease.
func (c *Core) LeaseGranted(rep *Replica, err error) {
	if !c.answered(rep, &rep.lease.call, "read lease", err) {
		return
	}
	rep.lease.until, rep.lease.granted = rep.lease.askedAt+leaseDuration, rep.lease.asked
	c.wake(opBlocked)
}

// confirmGrant records that this primary still held the grant when the map was requested.
func (l *leases) confirmGrant(c *Core) {
	l.grantValidUntil, c.reads.confirmed = c.reads.askedAt+leaseDuration, c.reads.started
	c.wake(opBlocked)
}

// release releases all read leases, so that the next primary need not wait for them.
func (l *leases) release(c *Core) {
	for _, rep := range c.replicas {
		if rep.lease.until > 0 {
			rep.lease.end()
			c.act(EndLease{Handle: rep.Handle})
		}
	}
}

// anyFenced reports whether one of the replicas is in sync, and no older primary can use it.
func (l *leases) anyFenced(c *Core, replicas []*Replica) bool {
	return slices.ContainsFunc(replicas, func(rep *Replica) bool {
		return rep.inSync() && (rep.seal.fenced || c.generation == 1 || l.sameNode && rep.record.Admitted+1 == c.generation)
	})
}

// fencedAll reports whether every extent group has a fenced replica, so that no older primary can
// complete a write.
func (l *leases) fencedAll(c *Core) bool {
	return !c.groups.some(func(replicas []*Replica) bool { return !l.anyFenced(c, replicas) })
}

// OnlyReader reports whether every older primary's confirmation of its grant has expired.
func (c *Core) OnlyReader() bool {
	return c.leases.noStaleReaders || c.clock.tick >= c.leases.began+block.LeaseTime
}

// mayAllocate reports whether extent groups may be allocated. An older primary reads unallocated groups
// as zeros without asking a replica, so it must first have lost both a replica's lease and the
// confirmation of its grant.
func (l *leases) mayAllocate(c *Core) bool {
	if !c.OnlyReader() {
		return false
	}
	return !slices.ContainsFunc(c.replicas, (*Replica).inSync) || l.anyFenced(c, c.replicas)
}

// mayRead reports whether, at some moment while a read was pending, no other primary had written to
// a replica set. A stranded replica gives no lease. The substitute is a map read that began after
// the request arrived and still names this primary.
func (l *leases) mayRead(c *Core, op *Op, set *replicaSet) bool {
	if l.cover(c, set, op.arrival) {
		return true
	}
	if !set.hasStranded() {
		return false
	}
	if c.reads.confirmed > op.arrival.mapReads {
		return true
	}
	if c.reads.started == op.arrival.mapReads {
		c.reads.want()
	}
	return false
}
