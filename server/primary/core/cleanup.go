package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// migrationState is a replica's part in migrations, and the cleanup that they leave on its disk.
type migrationState struct {
	hosted    bool             // it was a migration's target, and may hold a partial extent group
	adopted   uint64           // for a guest, its life when its host adopted the extent group
	hostLife  uint64           // the host's life at that time
	leftover  bool             // extent groups that migrated away must be deleted from its disk
	unsettled []block.RunIndex // migrated extent groups that the disk must keep or delete
	since     uint64           // migration epoch in which the last of them left
	cleanup   call
}

// epochs tells when the ops that may know an extent group's old placement have finished. Every op in
// flight is of the current epoch or the previous one.
type epochs struct {
	current uint64 // from 1
	begun   [2]int // requests and repairs in flight, by the parity of their epoch
}

// enter counts a starting request or repair in the current migration epoch.
func (e *epochs) enter(op *Op) {
	op.epoch = e.current
	e.begun[op.epoch%2]++
}

// drained reports whether all ops that started in or before an epoch have finished. Until then
// they may access a migrated extent group on its old disk, so the group must not be deleted there.
func (e *epochs) drained(epoch uint64) bool {
	if e.current == epoch && e.begun[(epoch+1)%2] == 0 { // the previous epoch has drained
		e.current++
	}
	return e.current > epoch+1 || e.current == epoch+1 && e.begun[epoch%2] == 0
}

// vacate schedules the deletion of extent groups that have left a replica, and retries the writes for
// which it had no room.
func (c *Core) vacate(from *Copy, runs ...block.RunIndex) {
	from.membership.Moved = c.generation
	if from.state >= replicaSealed {
		from.migration.unsettled, from.migration.since = append(from.migration.unsettled, runs...), c.epochs.current
		// A later resync must not restore them.
		from.seal.Lost = slices.DeleteFunc(slices.Clone(from.seal.Lost), func(x block.ExtentIndex) bool {
			return slices.Contains(runs, x.RunOf())
		})
	} else {
		c.reseal(from) // its seal may be under way
	}
	c.wake(opSpace)
}

// cleanupBatch bounds the extent groups in one SettleGroups. Deleting groups takes time, and a slow
// call would time the replica out.
const cleanupBatch = 4

// startCleanup tells a replica which migrated extent groups to keep and which to delete.
func (c *Core) startCleanup(cp *Copy) {
	if len(cp.migration.unsettled) == 0 || cp.migration.cleanup.running || cp.deferred || c.commands.migrationPending(c, cp) || !c.layouts.knowsRemovals(cp) || !c.epochs.drained(cp.migration.since) {
		return
	}
	if cp.resync != nil && cp.resync.phase == resyncRestoring { // Restore could recreate a deleted extent group
		return
	}
	a := SettleRuns{Copy: cp}
	slices.Sort(cp.migration.unsettled)
	all := slices.Compact(cp.migration.unsettled)
	n := min(len(all), cleanupBatch)
	for _, r := range all[:n] {
		if set := c.runs.at(r); set >= firstSet && slices.Contains(c.runs.set(set).replicas, cp) {
			a.Here = append(a.Here, r)
		} else {
			a.Gone = append(a.Gone, r)
		}
	}
	cp.migration.unsettled = slices.Clone(all[n:])
	cp.migration.cleanup = call{running: true, life: cp.life}
	cp.busy++
	c.act(a)
}

// Settled takes the result of SettleRuns.
func (c *Core) Settled(a SettleRuns, err error) {
	cp := a.Copy
	switch done := c.answered(cp, &cp.migration.cleanup, "clean up after migration", err); {
	case done && len(a.Gone) > 0:
		c.stamps.need(c, cp)
	case !done && cp.deferred: // the disk is full; retry later
		cp.migration.unsettled = append(cp.migration.unsettled, append(a.Here, a.Gone...)...)
	}
}

// cleanupUnconfirmed reports whether the metadata service awaits confirmation that an in-sync
// replica has deleted the extent groups that migrated off it. One confirmation follows the last group.
func (c *Core) cleanupUnconfirmed(cp *Copy) bool {
	return cp.inSync() && cp.membership.Moved > 0 && (cp.runs == 0 || cp.Disk != c.migration.plan.From)
}

// cleanedUp reports whether a replica has no migration left to clean up.
func (cp *Copy) cleanedUp() bool {
	return len(cp.migration.unsettled) == 0 && !cp.migration.cleanup.running
}
