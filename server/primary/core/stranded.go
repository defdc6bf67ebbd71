package core

import "slices"

// A replica is stranded when it can neither serve nor be marked out, because one of its extent groups
// has no other in-sync replica in service. Writes to all of its groups wait for it. Reads continue
// wherever another replica is left. See "Stranded replicas" in server/primary/REPLICAS.md.

// strandedTicks is how long reads wait for such a replica, which may only be restarting: 2 s.
const strandedTicks = 10

func (rep *Replica) stranded() bool { return rep.strandedFor >= strandedTicks && !isComplete(rep) }

func (set *replicaSet) hasStranded() bool {
	return slices.ContainsFunc(set.replicas, (*Replica).stranded)
}

// missingButNeeded reports whether a replica can neither serve nor be marked out.
func (c *Core) missingButNeeded(rep *Replica) bool {
	return rep.inSync() && !isComplete(rep) && !c.groups.coveredElsewhere(rep, isComplete)
}

// countStranded advances each replica's count by one tick.
func (c *Core) countStranded() {
	for _, rep := range c.replicas {
		if !c.missingButNeeded(rep) {
			rep.strandedFor = 0
		} else if rep.strandedFor++; rep.strandedFor == strandedTicks {
			c.wake(opBlocked)
		}
	}
}

// releaseStranded ends the stranding of replicas that serve again or can now be marked out. It
// cannot wait for the next tick, because reads would bypass them until then.
func (c *Core) releaseStranded() {
	for _, rep := range c.replicas {
		if rep.strandedFor > 0 && !c.missingButNeeded(rep) {
			rep.strandedFor = 0
		}
	}
}

// skips reports whether a repair proceeds without a replica. A repair that answers a request never
// does. The check before a deletion does not wait for the leaving replica, which may be dead.
func (op *Op) skips(rep *Replica) bool {
	return op.Req == nil && (rep.stranded() || op.repair.kind.verifies() && rep == op.repair.leaving && !isComplete(rep))
}
