package core

import "slices"

// A replica is stranded when it can neither serve nor be marked out, because one of its extent groups
// has no other in-sync replica in service. Writes to all of its groups wait for it. Reads continue
// wherever another replica is left. See "Stranded replicas" in server/primary/REPLICAS.md.

// strandedTicks is how long reads wait for such a replica, which may only be restarting: 2 s.
const strandedTicks = 10

func (cp *Copy) stranded() bool { return cp.strandedFor >= strandedTicks && !isComplete(cp) }

func (set *replicaSet) hasStranded() bool {
	return slices.ContainsFunc(set.replicas, (*Copy).stranded)
}

// missingButNeeded reports whether a replica can neither serve nor be marked out.
func (c *Core) missingButNeeded(cp *Copy) bool {
	return cp.inSync() && !isComplete(cp) && !c.runs.coveredElsewhere(cp, isComplete)
}

// countStranded advances each replica's count by one tick.
func (c *Core) countStranded() {
	for _, cp := range c.replicas {
		if !c.missingButNeeded(cp) {
			cp.strandedFor = 0
		} else if cp.strandedFor++; cp.strandedFor == strandedTicks {
			c.wake(opBlocked)
		}
	}
}

// releaseStranded ends the stranding of replicas that serve again or can now be marked out. It
// cannot wait for the next tick, because reads would bypass them until then.
func (c *Core) releaseStranded() {
	for _, cp := range c.replicas {
		if cp.strandedFor > 0 && !c.missingButNeeded(cp) {
			cp.strandedFor = 0
		}
	}
}

// skips reports whether a repair proceeds without a replica. A repair that answers a request never
// does. The check before a deletion does not wait for the leaving replica, which may be dead.
func (op *Op) skips(cp *Copy) bool {
	return op.Req == nil && (cp.stranded() || op.repair.kind.verifies() && cp == op.repair.leaving && !isComplete(cp))
}
