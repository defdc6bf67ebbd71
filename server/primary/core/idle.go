package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// idleBeforeClose is how long a volume stays open without work, so that a detach followed by an
// attach does not cost a grant.
const idleBeforeClose = 5 * time.Second

// cleanupWait is how long a volume stays open for the unreachable target of an abandoned migration.
// The metadata does not record its partial extent group, so no map would reopen the volume.
const cleanupWait = 10 * time.Minute

// ErrIdle is the result of Over for a core that CloseIfIdle retired.
var ErrIdle = fmt.Errorf("%w: the volume was closed because it is idle", block.ErrUnavailable)

// CloseIfIdle retires a core that has had nothing to do for a while. Call it after each Tick.
func (c *Core) CloseIfIdle() {
	switch {
	case !c.Unused():
		c.usedAt = c.clock.tick
	case c.clock.tick-c.usedAt >= idleBeforeClose && !c.reads.running && !slices.ContainsFunc(c.replicas, c.dirty):
		c.end(ErrIdle)
	}
}

// Unused reports whether no client can connect and no background work is due. An attachment keeps
// the volume open even without a connection: only this core knows which of its sessions are stale.
func (c *Core) Unused() bool {
	return c.over == nil && c.handover == handoverNone && c.serving && len(c.sessions.attachments) == 0 &&
		c.commands.pending == nil && max(c.wantedSize, c.info.WantedSize) == c.info.Size && c.ReplicasEqual() &&
		c.allocation.phase == allocIdle && c.migration.phase == migrationIdle && !c.migration.due &&
		c.cloning.phase == cloneIdle && len(c.cloning.wanted) == 0 && !c.info.WantsWriteThrough && c.scrub.current.ID == 0 &&
		!c.scrub.patrolling(c) && !c.allocation.lacksGroups(c) && !c.Restoring() && !slices.ContainsFunc(c.replicas, c.needsPrimary)
}

// needsPrimary reports whether a replica has to be resynced, moved or cleaned up. A former
// replica on a lost disk does not: the map reopens the volume when the disk returns.
func (c *Core) needsPrimary(rep *Replica) bool {
	switch {
	case rep.migration.hosted && c.clock.tick-c.migration.abandonedAt < cleanupWait:
		return true
	case rep.migration.leftover && rep.record.Moved > 0:
		return true
	case !rep.recorded || rep.groups == 0 && rep.state <= replicaSealing:
		return false
	case rep.groups > 0 && (!rep.inSync() || !isComplete(rep)):
		return true
	}
	return !rep.cleanedUp() || rep.record.Moved > 0
}

// dirty reports whether a replica may still have dirty bits. Closing waits for them to be cleared,
// or a later reboot would raise the cache epoch.
func (c *Core) dirty(rep *Replica) bool {
	return rep.holdsData() && (rep.busy > 0 || !rep.clearedUpTo(c.sequence))
}
