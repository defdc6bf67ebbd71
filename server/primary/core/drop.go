package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// A drop is a migration without a target: it verifies and flushes the replicas that stay, and commits
// DropReplica. See "Dropping a replica" in server/primary/REPLICAS.md.

// startDrop begins a batch of the planned extent groups that can do without the replica now.
func (d *drops) startDrop(c *Core) {
	m := &c.migration
	if !d.mayDrop(c) {
		return
	}
	if c.diverged && !d.reconciled { // until then a check cannot compare the replicas
		d.reconciled = true
		c.reconciliation.repeat(c)
		return
	}
	m.phase, m.from, d.batchEnds = migrationVerifying, c.replicaOn(m.plan.From), c.clock.tick+dropEvery
	if d.verifyNext(c) {
		d.advanceVerification(c)
	} else {
		d.endBatch(c)
	}
}

// mayDrop reports whether the volume as a whole is ready to lose a replica. A wanted write-through
// comes first, because it may be meant to make up for that replica.
func (d *drops) mayDrop(c *Core) bool {
	return c.reconciliation.finished() && !c.info.WantsWriteThrough
}

// isCurrent reports whether a replica is in sync and can be read everywhere.
func isCurrent(rep *Replica) bool { return rep.inSync() && isComplete(rep) && rep.reconciled > 0 }

// restAre reports whether a set has replicas besides the dropped one, and all of them satisfy ok.
// If the dropped one is out, others may be out too: neither could supply data to the other.
func (s *replicaSet) restAre(dropped *Replica, ok func(*Replica) bool) bool {
	return len(s.replicas) > 1 && !slices.ContainsFunc(s.replicas, func(rep *Replica) bool {
		return rep != dropped && (rep.required() || dropped.required()) && !ok(rep)
	})
}

// keptAre reports whether all replicas that the current drop keeps satisfy ok.
func (d *drops) keptAre(c *Core, ok func(*Replica) bool) bool {
	return !slices.ContainsFunc(d.groups, func(r block.GroupIndex) bool { return !c.groups.committed(r).restAre(c.migration.from, ok) })
}

// abandonStaleDrop abandons a drop that is no longer wanted or safe, unless it may be committed.
func (d *drops) abandonStaleDrop(c *Core) {
	if c.commands.pending == nil && (c.migration.cancelled || !d.mayDrop(c) || !d.keptAre(c, isCurrent)) {
		c.endMigration()
	}
}

// dropCommand returns the command that commits the current drop, once the rest are flushed.
func (d *drops) dropCommand(c *Core) (cmd DropReplica, ok bool) {
	m := &c.migration
	if m.phase != migrationDropping || !d.keptAre(c, c.barrier.flushed) {
		return DropReplica{}, false
	}
	return DropReplica{Disk: m.from.Disk, ExtentGroups: d.groups}, true
}

// dropped applies a committed DropReplica.
func (d *drops) dropped(c *Core, cmd DropReplica) {
	from := c.migration.from
	for _, r := range cmd.ExtentGroups {
		rest := slices.DeleteFunc(slices.Clone(c.groups.committed(r).replicas), func(rep *Replica) bool { return rep == from })
		c.groups.put(r, c.groups.setOf(rest))
	}
	c.vacate(from, cmd.ExtentGroups...)
	c.endMigration()
	c.strikeOff()
}
