package core

import "slices"

// A member is stranded when it cannot serve and cannot be marked out either, because one of its
// extent groups has no other in-sync replica in service. Writes to all of its groups wait for it.
// Reads go on wherever another replica is left. See "Stranded members" in DESIGN.md.

// strandedTicks is how long reads wait for such a member, which may only be restarting: 2 s.
const strandedTicks = 10

func (cp *Copy) stranded() bool { return cp.strandedFor >= strandedTicks && !isComplete(cp) }

// countStranded advances each member's count by one tick.
func (c *Core) countStranded() {
	for _, cp := range c.copies {
		if !cp.isMember() || isComplete(cp) || c.elsewhere(cp, isComplete) {
			cp.strandedFor = 0
		} else if cp.strandedFor++; cp.strandedFor == strandedTicks {
			c.wake(opBlocked)
		}
	}
}

// mayRead reports whether no other primary had written to a set of replicas at some moment while a
// read was pending. A stranded member gives no lease. The metadata service stands in for it, with a
// map read that began after the request arrived and still names this primary.
func (c *Core) mayRead(op *Op, set *copySet) bool {
	if c.unchanged(set) {
		return true
	}
	if !slices.ContainsFunc(set.copies, (*Copy).stranded) {
		return false
	}
	if c.reads.confirmed > op.arrival {
		return true
	}
	if c.reads.started == op.arrival {
		c.reads.want()
	}
	return false
}

// skips reports whether a repair goes on without a member. One that answers a request never does.
func (op *Op) skips(cp *Copy) bool { return op.Req == nil && cp.stranded() }

// partlyUnavailable reports whether some extent group has no reachable in-sync replica.
func (c *Core) partlyUnavailable() bool {
	return c.runs.some(func(copies []*Copy) bool {
		return !slices.ContainsFunc(copies, func(cp *Copy) bool { return cp.isMember() && cp.problem == "" })
	})
}
