package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// migrationState is a replica's part in migrations, and the cleanup that they leave on its disk.
type migrationState struct {
	hosted    bool               // it was a migration's target, and may hold a partial extent group
	adopted   uint64             // for a guest, its life when its host adopted the extent group
	hostLife  uint64             // the host's life at that time
	leftover  bool               // extent groups that migrated away must be deleted from its disk
	unsettled []block.GroupIndex // migrated extent groups that the disk must keep or delete
	since     uint64             // migration epoch in which the last of them left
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
func (c *Core) vacate(from *Replica, groups ...block.GroupIndex) {
	from.record.Moved = c.generation
	if from.state >= replicaSealed {
		from.migration.unsettled, from.migration.since = append(from.migration.unsettled, groups...), c.epochs.current
		// A later resync must not restore them.
		from.seal.Lost = slices.DeleteFunc(slices.Clone(from.seal.Lost), func(x block.ExtentIndex) bool {
			return slices.Contains(groups, x.GroupOf())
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
func (c *Core) startCleanup(rep *Replica) {
	if len(rep.migration.unsettled) == 0 || rep.migration.cleanup.running || rep.deferred || c.commands.migrationPending(c, rep) || !c.layouts.knowsRemovals(rep) || !c.epochs.drained(rep.migration.since) {
		return
	}
	if rep.resync != nil && rep.resync.phase == resyncRestoring { // Restore could recreate a deleted extent group
		return
	}
	a := SettleGroups{Replica: rep}
	slices.Sort(rep.migration.unsettled)
	all := slices.Compact(rep.migration.unsettled)
	n := min(len(all), cleanupBatch)
	for _, r := range all[:n] {
		if set := c.groups.at(r); set >= firstSet && slices.Contains(c.groups.set(set).replicas, rep) {
			a.Here = append(a.Here, r)
		} else {
			a.Gone = append(a.Gone, r)
		}
	}
	rep.migration.unsettled = slices.Clone(all[n:])
	c.startCall(rep, &rep.migration.cleanup, a)
}

// Settled takes the result of SettleGroups.
func (c *Core) Settled(a SettleGroups, err error) {
	rep := a.Replica
	switch done := c.answered(rep, &rep.migration.cleanup, "clean up after migration", err); {
	case done && len(a.Gone) > 0:
		c.stamps.need(c, rep)
	case !done && rep.deferred: // the disk is full; retry later
		rep.migration.unsettled = append(rep.migration.unsettled, append(a.Here, a.Gone...)...)
	}
}

// cleanupUnconfirmed reports whether the metadata service awaits confirmation that an in-sync
// replica has deleted the extent groups that migrated off it. One confirmation follows the last group.
func (c *Core) cleanupUnconfirmed(rep *Replica) bool {
	return rep.inSync() && rep.record.Moved > 0 && (rep.groups == 0 || rep.Disk != c.migration.plan.From)
}

// cleanedUp reports whether a replica has no migration left to clean up.
func (rep *Replica) cleanedUp() bool {
	return len(rep.migration.unsettled) == 0 && !rep.migration.cleanup.running
}
