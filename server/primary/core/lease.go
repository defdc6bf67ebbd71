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
	leaseDuration = block.PromiseTime - block.PromiseMargin
	// renewBelow is the remaining lease time below which a read triggers a renewal.
	renewBelow = leaseDuration / 2
	// unknown is clock.exact when Now has not been called. It is later than any expiry.
	unknown = time.Duration(math.MaxInt64)
)

// leaseState is a replica's read lease, and the call that renews it.
type leaseState struct {
	call
	askedAt time.Duration // when the pending lease was requested
	until   time.Duration // expiry; 0 if there is no lease
	// The values of Core.leasesAsked for the pending request, and for the last granted one.
	asked, granted uint64
}

func (l *leaseState) end() { l.until, l.granted = 0, 0 }

// arrival is the moment at which a request or a connection arrived, as the numbers of lease requests
// and map reads that had begun. A later one proves that no other primary had written at that moment,
// however late its answer comes.
type arrival struct{ leases, mapReads uint64 }

func (c *Core) arrival() arrival { return arrival{c.leasesAsked, c.reads.started} }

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
func (c *Core) leaseStart() time.Duration {
	if c.clock.exact == unknown {
		return c.clock.tick
	}
	return c.clock.exact
}

// hasLease reports whether a replica's lease is valid now, or was requested after an arrival. It
// renews the lease if that is due.
func (c *Core) hasLease(cp *Copy, since arrival) bool {
	if cp.lease.granted > since.leases {
		return true
	}
	left := cp.lease.until - c.clock.exact
	if left < renewBelow && cp.state >= replicaSealed && !cp.lease.running {
		c.leasesAsked++
		cp.lease.asked = c.leasesAsked
		cp.lease.call, cp.lease.askedAt = call{running: true, life: cp.life}, c.leaseStart()
		cp.busy++
		c.act(AskPromise{Copy: cp})
	}
	return left > 0
}

// leased reports whether every required replica of a set has a lease. No other primary can then
// have written to its runs before the arrival, because it must first seal one of those replicas.
func (c *Core) leased(set *replicaSet, since arrival) bool {
	ok := true
	for _, cp := range set.replicas {
		ok = (!cp.required() || c.hasLease(cp, since)) && ok
	}
	return ok
}

// solePrimary reports whether no other primary can have allocated a run or grown the volume before
// an arrival. That requires sealing a replica, so leases from all replicas rule it out. If there is
// no replica, or one is unreachable, the metadata service confirms the grant instead.
func (c *Core) solePrimary(since arrival) bool {
	allSealed, held := !c.addingReplicas(), true
	members := false
	for _, cp := range c.replicas {
		if cp.required() {
			members, allSealed, held = true, allSealed && cp.state >= replicaSealed, c.hasLease(cp, since) && held
		}
	}
	if members && allSealed {
		return held
	}
	if c.allocation.proposesAhead() { // a successor could write to those runs without any delay
		return false
	}
	if c.reads.confirmed > since.mapReads {
		return true
	}
	left := c.grantValidUntil - c.clock.exact
	if left < renewBelow && !c.reads.running {
		c.reads.want()
	}
	return left > 0
}

// mayBeAllocated reports whether a run's allocation may already be committed, so that another
// primary may have written to it.
func (c *Core) mayBeAllocated(set setIndex) bool {
	return set == wanted && c.allocation.phase == allocProposed
}

// addingReplicas reports whether a pending CommitRuns may already have added disks to the volume.
func (c *Core) addingReplicas() bool {
	return c.allocation.phase == allocProposed &&
		slices.ContainsFunc(c.allocation.replicas, func(cp *Copy) bool { return !cp.recorded })
}

// Promised takes the result of AskPromise.
func (c *Core) Promised(cp *Copy, err error) {
	if !c.answered(cp, &cp.lease.call, "read lease", err) {
		return
	}
	cp.lease.until, cp.lease.granted = cp.lease.askedAt+leaseDuration, cp.lease.asked
	c.wake(opBlocked)
}

// confirmGrant records that this primary still held the grant when the map was requested.
func (c *Core) confirmGrant() {
	c.grantValidUntil, c.reads.confirmed = c.reads.askedAt+leaseDuration, c.reads.started
	c.wake(opBlocked)
}

// releaseLeases releases all read leases, so that the next primary need not wait for them.
func (c *Core) releaseLeases() {
	for _, cp := range c.replicas {
		if cp.lease.until > 0 {
			cp.lease.end()
			c.act(EndPromise{Member: cp.Member})
		}
	}
}

// fenced reports whether a replica is in sync and no older primary can use it.
func (c *Core) fenced(cp *Copy) bool {
	return cp.inSync() && (cp.seal.fenced || c.generation == 1 || c.sameNode && cp.membership.Admitted+1 == c.generation)
}

// dropParked closes the connections that have pending requests, and those of devices, whose sockets
// may hold some, if cp is the first replica of some run to be fenced. An older primary may have
// served that run until now. Clients may have resent the requests there, followed by newer writes
// that must not be overwritten.
func (c *Core) dropParked(cp *Copy) {
	if !c.serving || !cp.inSync() || !c.runs.some(func(replicas []*Copy) bool {
		return slices.Contains(replicas, cp) && !slices.ContainsFunc(replicas, c.fenced)
	}) {
		return
	}
	for _, a := range c.attachments {
		a.census.addUnknownWriter()
		for _, cn := range slices.Clone(a.conns) {
			if cn.firstOp != nil || cn.Number > 0 && cn.state == connOpen {
				c.close(cn, errLateSeal)
			}
		}
	}
}

// fencedAll reports whether every run has a fenced replica, so that no older primary can complete a
// write.
func (c *Core) fencedAll() bool {
	return !c.runs.some(func(replicas []*Copy) bool { return !slices.ContainsFunc(replicas, c.fenced) })
}

// OnlyReader reports whether every older primary's confirmation of its grant has expired.
func (c *Core) OnlyReader() bool {
	return c.noStaleReaders || c.clock.tick >= c.began+block.PromiseTime
}

// mayAllocate reports whether runs may be allocated. An older primary reads unallocated runs as
// zeros without asking a replica, so it must first have lost both a replica's lease and the
// confirmation of its grant.
func (c *Core) mayAllocate() bool {
	if !c.OnlyReader() {
		return false
	}
	return !slices.ContainsFunc(c.replicas, (*Copy).inSync) || slices.ContainsFunc(c.replicas, c.fenced)
}
