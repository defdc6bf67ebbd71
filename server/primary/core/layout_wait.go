package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// What waits for a layout record. LAYOUT.md in server/primary says why each wait is needed.

// hasLayout reports whether a replica can no longer present a layout older than serial as current.
func (cp *Copy) hasLayout(serial uint64) bool { return cp.layout.stored >= serial }

// layoutCovers reports whether the replicas have stored the changes that a mutation depends on. Its
// own replicas must have all of them. The volume's other replicas must have its allocations too,
// unless they are unreachable or slow.
func (c *Core) layoutCovers(op *Op) bool {
	l := &c.layouts
	if !l.behind {
		return true
	}
	own, others := max(l.everywhere, l.forgotten), l.forgotten
	for _, change := range l.recent {
		if c.touches(op, change.runs) {
			if own = max(own, change.serial); change.allocates {
				others = change.serial
			}
		}
	}
	for _, cp := range c.replicas {
		if cp.holdsData() && !cp.hasLayout(own) && c.holdsPartOf(cp, op.Req) ||
			cp.holdsData() && !cp.hasLayout(others) && cp.state == replicaLive && cp.layout.call.ticks < LateTicks {
			return false
		}
	}
	return true
}

func (c *Core) holdsPartOf(cp *Copy, r *block.Request) bool {
	for off, end := r.Offset, r.Offset+r.Length; off < end; {
		set, stop := c.stretch(off, end)
		if set >= firstSet && slices.Contains(c.runs.set(set).replicas, cp) {
			return true
		}
		off = stop
	}
	return false
}

// layoutCoversFlush reports whether every replica that a FLUSH syncs has the layout from when it
// arrived, and knows of each replica that it skips. Later allocations do not delay it.
func (c *Core) layoutCoversFlush(op *Op) bool {
	serial := max(op.layout, c.layouts.removed)
	return !c.layouts.behind || !slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return cp.holdsData() && !cp.hasLayout(serial) })
}

// layoutCoversClone reports whether every replica can derive a clone's record from its own.
func (c *Core) layoutCoversClone() bool {
	return !slices.ContainsFunc(c.replicas, func(cp *Copy) bool {
		k := &cp.layout
		return cp.holdsData() && (!cp.hasLayout(c.layouts.committed) || k.due && k.retryAt == 0)
	})
}

// knowsRemovals reports whether a replica's record shows what it no longer holds in sync. Only then
// may a resync or a cleanup change that data.
func (c *Core) knowsRemovals(cp *Copy) bool { return cp.hasLayout(c.layouts.removed) }

// announced reports whether each run of a commit pending replica has an in-sync replica whose record
// says that it may join.
func (c *Core) announced(cp *Copy) bool {
	return cp.layout.intent > 0 && c.coveredElsewhere(cp, func(o *Copy) bool { return o.hasLayout(cp.layout.intent) })
}

// wakeForLateLayouts lets mutations proceed without a slow replica that holds only other runs.
func (c *Core) wakeForLateLayouts() {
	if slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return cp.layout.call.ticks == LateTicks }) {
		c.wake(opBlocked)
	}
}
