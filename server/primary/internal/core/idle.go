package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// idleBeforeClose is how long a volume stays open without work, so that a detach followed by an
// attach does not cost a grant.
const idleBeforeClose = 5 * time.Second

var ErrIdle = fmt.Errorf("%w: the volume was closed because it is idle", block.ErrUnavailable)

// CloseIfIdle retires a core that has had nothing to do for a while. Call it after each Tick.
func (c *Core) CloseIfIdle() {
	switch {
	case !c.Unused():
		c.usedAt = c.now
	case c.now-c.usedAt >= idleBeforeClose && !c.reads.running && !slices.ContainsFunc(c.copies, c.dirty):
		c.end(ErrIdle)
	}
}

// unused reports whether no client can connect and no background work is due. An attachment keeps
// the volume open even without a connection: only this core knows which of its sessions are stale.
func (c *Core) Unused() bool {
	return c.over == nil && c.handover == notBegun && c.serving && len(c.attachments) == 0 &&
		c.cmd == nil && max(c.wantedSize, c.info.WantedSize) == c.info.Size && c.ReplicasEqual() &&
		c.births.phase == birthIdle && c.moving.phase == moveIdle && !c.moving.due &&
		c.cutting.phase == cutIdle && len(c.cutting.wanted) == 0 &&
		!slices.ContainsFunc(c.copies, needsPrimary)
}

// needsPrimary reports whether a replica has to be resynced, moved or cleaned up. A former
// replica on a lost disk does not: the map reopens the volume when the disk returns.
func needsPrimary(cp *Copy) bool {
	switch {
	case cp.leftover && cp.membership.Moved > 0:
		return true
	case !cp.recorded || cp.runs == 0 && cp.state <= copySealing:
		return false
	case cp.runs > 0 && (!cp.isMember() || !isComplete(cp)):
		return true
	}
	return !cp.settled() || cp.membership.Moved > 0
}

// dirty reports whether a replica may still have dirty bits. Closing waits for them to be cleared,
// or a later reboot would raise the cache epoch.
func (c *Core) dirty(cp *Copy) bool {
	return cp.counts() && (cp.busy > 0 || !cp.clearedAll || !cp.cleared.reached(c.sequence))
}
