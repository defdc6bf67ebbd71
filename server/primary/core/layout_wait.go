package core

import "slices"

// What waits for a layout record. LAYOUT.md in server/primary says why each wait is needed.

// hasLayout reports whether a replica can no longer present a layout older than serial as current.
func (rep *Replica) hasLayout(serial uint64) bool { return rep.layout.stored >= serial }

// covers reports whether the replicas have stored the changes that a mutation depends on. Its
// own replicas must have all of them. The volume's other replicas must have its allocations too,
// unless they are unreachable or slow.
func (l *layouts) covers(c *Core, op *Op) bool {
	if !l.behind {
		return true
	}
	own, others := max(l.everywhere, l.forgotten), l.forgotten
	for _, change := range l.recent {
		if c.groups.touches(op, change.groups) {
			if own = max(own, change.serial); change.allocates {
				others = change.serial
			}
		}
	}
	for _, rep := range c.replicas {
		if rep.holdsData() && !rep.hasLayout(own) && c.groups.holdsPartOf(rep, op.Req.Offset, op.Req.Offset+op.Req.Length) ||
			rep.holdsData() && !rep.hasLayout(others) && rep.state == replicaLive && rep.layout.call.ticks < LateTicks {
			return false
		}
	}
	return true
}

// coversFlush reports whether every replica that a FLUSH syncs has the layout from when it
// arrived, and knows of each replica that it skips. Later allocations do not delay it.
func (l *layouts) coversFlush(c *Core, op *Op) bool {
	serial := max(op.layout, l.removed)
	return !l.behind || !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.holdsData() && !rep.hasLayout(serial) })
}

// coversClone reports whether every replica can derive a clone's record from its own.
func (l *layouts) coversClone(c *Core) bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool {
		k := &rep.layout
		return rep.holdsData() && (!rep.hasLayout(l.committed) || k.due && k.retryAt == 0)
	})
}

// knowsRemovals reports whether a replica's record shows what it no longer holds in sync. Only then
// may a resync or a cleanup change that data.
func (l *layouts) knowsRemovals(rep *Replica) bool { return rep.hasLayout(l.removed) }

// announced reports whether each extent group of a commit pending replica has an in-sync replica whose
// record says that it may be marked in.
func (l *layouts) announced(c *Core, rep *Replica) bool {
	return rep.layout.intent > 0 && c.groups.coveredElsewhere(rep, func(o *Replica) bool { return o.hasLayout(rep.layout.intent) })
}

// wakeIfLate lets mutations proceed without a slow replica that holds only other extent groups.
func (l *layouts) wakeIfLate(c *Core) {
	if slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.layout.call.ticks == LateTicks }) {
		c.wake(opBlocked)
	}
}

// lags reports whether requests are blocked while a replica lacks a layout record that
// the others have. A write that waits for the record has no I/O that could time out instead.
func (l *layouts) lags(c *Core, rep *Replica) bool {
	has := func(o *Replica) bool { return o.hasLayout(l.committed) }
	return c.blocked() > 0 && rep.holdsData() && !has(rep) &&
		c.groups.coveredElsewhere(rep, func(o *Replica) bool { return isComplete(o) && has(o) })
}
