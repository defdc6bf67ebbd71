package core

import "slices"

// barrier makes all acknowledged data durable, and keeps it so, without pausing writes. While it is
// raised, every mutation that completes is synced before it is answered. One sync per replica
// covers the mutations that completed earlier.
type barrier struct {
	raised bool
	number uint64 // how often it was raised; each sync records the number at its start
}

// syncsWrites reports whether a mutation that completes now must be synced before it is answered.
func (b *barrier) syncsWrites(c *Core) bool { return c.info.WriteThrough || b.raised }

// hold holds the barrier raised during a change to write-through and during a drop.
func (b *barrier) hold(c *Core) {
	needed := c.info.WantsWriteThrough || c.migration.phase == migrationDropping
	if needed && !b.raised {
		b.number++
	}
	if b.raised = needed; !needed {
		return
	}
	for _, rep := range c.replicas {
		if rep.needsFlush() && rep.syncable() && !b.flushed(rep) {
			c.startSync(rep)
		}
	}
}

// flushed reports whether the barrier guarantees that a replica has all acknowledged data durably.
func (b *barrier) flushed(rep *Replica) bool {
	return b.raised && rep.syncable() && rep.sync.passed == b.number
}

// writeThroughReady reports whether a wanted write-through can be confirmed.
func (b *barrier) writeThroughReady(c *Core) bool {
	return c.info.WantsWriteThrough &&
		!slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.needsFlush() && !b.flushed(rep) })
}

// writeThroughConfirmed applies a committed ConfirmWriteThrough, unless the core has already read a
// later map, in which the policy may have changed again.
func (b *barrier) writeThroughConfirmed(c *Core, k *command) {
	if c.info.Version <= k.version+1 {
		c.info.WriteThrough, c.info.WantsWriteThrough = true, false
	}
}
