package core

import "slices"

// What waits for a layout record. LAYOUT.md in server/primary says why each wait is needed.

// hasLayout reports whether a replica can no longer present a layout older than serial as current.
func (cp *Copy) hasLayout(serial uint64) bool { return cp.layout.stored >= serial }

// covers reports whether the replicas have stored the changes that a mutation depends on. Its
// own replicas must have all of them. The volume's other replicas must have its allocations too,
// unless they are unreachable or slow.
func (l *layouts) covers(c *Core, op *Op) bool {
	if !l.behind {
		return true
	}
	own, others := max(l.everywhere, l.forgotten), l.forgotten
	for _, change := range l.recent {
		if c.runs.touches(op, change.runs) {
			if own = max(own, change.serial); change.allocates {
				others = change.serial
			}
		}
	}
	for _, cp := range c.replicas {
		if cp.holdsData() && !cp.hasLayout(own) && c.runs.holdsPartOf(cp, op.Req) ||
			cp.holdsData() && !cp.hasLayout(others) && cp.state == replicaLive && cp.layout.call.ticks < LateTicks {
			return false
		}
	}
	return true
}

// coversFlush reports whether every replica that a FLUSH syncs has the layout from when it
// arrived, and knows of each replica that it skips. Later allocations do not delay it.
func (l *layouts) coversFlush(c *Core, op *Op) bool {
	serial := max(op.layout, l.removed)
	return !l.behind || !slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return cp.holdsData() && !cp.hasLayout(serial) })
}

// coversClone reports whether every replica can derive a clone's record from its own.
func (l *layouts) coversClone(c *Core) bool {
	return !slices.ContainsFunc(c.replicas, func(cp *Copy) bool {
		k := &cp.layout
		return cp.holdsData() && (!cp.hasLayout(l.committed) || k.due && k.retryAt == 0)
	})
}

// knowsRemovals reports whether a replica's record shows what it no longer holds in sync. Only then
// may a resync or a cleanup change that data.
func (l *layouts) knowsRemovals(cp *Copy) bool { return cp.hasLayout(l.removed) }

// announced reports whether each extent group of a commit pending replica has an in-sync replica whose
// record says that it may be marked in.
func (l *layouts) announced(c *Core, cp *Copy) bool {
	return cp.layout.intent > 0 && c.runs.coveredElsewhere(cp, func(o *Copy) bool { return o.hasLayout(cp.layout.intent) })
}

// wakeIfLate lets mutations proceed without a slow replica that holds only other extent groups.
func (l *layouts) wakeIfLate(c *Core) {
	if slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return cp.layout.call.ticks == LateTicks }) {
		c.wake(opBlocked)
	}
}

// lags reports whether requests are blocked while a replica lacks a layout record that
// the others have. A write that waits for the record has no I/O that could time out instead.
func (l *layouts) lags(c *Core, cp *Copy) bool {
	has := func(o *Copy) bool { return o.hasLayout(l.committed) }
	return c.count[opBlocked] > 0 && cp.holdsData() && !has(cp) &&
		c.runs.coveredElsewhere(cp, func(o *Copy) bool { return isComplete(o) && has(o) })
}
