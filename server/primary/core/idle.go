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

// quietBeforeWake is how long a volume must be quiet before its next request needs admission.
const quietBeforeWake = time.Second

// WakesUp reports whether a client's request is about to end a quiet time.
func (c *Core) WakesUp() bool {
	op := c.lists[opReady].head
	return c.requests == c.idle.requests && c.clock.tick-c.idle.since >= quietBeforeWake &&
		op != nil && op.repair == nil && !c.paused && c.over == nil
}

// Stuck reports whether the volume's requests cause no work now, because they wait for space, for
// the metadata service or for a replica that cannot be marked out.
func (c *Core) Stuck() bool {
	return c.Running() == 0 && (c.count[opSpace] > 0 || c.allocation.deferred || c.reads.deferred ||
		slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.markOutRefused || rep.strandedFor > 0 }))
}

// Pause blocks requests that have not started, until Resume.
func (c *Core) Pause() { c.paused = true }

// Resume ends a Pause.
func (c *Core) Resume() {
	c.paused = false
	c.wake(opBlocked)
}

// WakeupAdmitted reports that the volume's first request was admitted, which ends its quiet time.
func (c *Core) WakeupAdmitted() { c.idle.since = c.clock.tick }

// Requests returns the number of requests answered so far.
func (c *Core) Requests() int64 { return c.requests }

// Ticks returns the number of calls of Tick so far.
func (c *Core) Ticks() int { return c.ticks }

// SealQueued says that a replica's seal entered or left the queue. Time spent there is no sign of a
// hung disk.
func (c *Core) SealQueued(rep *Replica, queued bool) {
	rep.seal.queued, rep.seal.tick = queued, c.ticks
}

// MapReadAdmitted says that ReadMap is sent only now. The confirmed grant counts from here:
// otherwise it would expire in a long queue, every time.
func (c *Core) MapReadAdmitted() { c.reads.askedAt = c.clock.leaseStart() }
