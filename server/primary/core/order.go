package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Hold delays one resync or one planned move until the volume's relatives have reached the disk; see
// "The order of a family" in server/primary/PACING.md. Its methods do no I/O. The core asks again
// after every event.
type Hold interface {
	HoldsResync(bytes int64, now time.Duration) bool
	HoldsExtentGroup(group block.GroupIndex, now time.Duration) bool
}

// FollowRelatives makes the core of a snapshot consult a new Hold for each resync and planned move.
// The disk is zero for a drop.
func (c *Core) FollowRelatives(newHold func(to block.DiskID) Hold) {
	if c.info.Snapshot {
		c.newHold = newHold
	}
}

// resyncHeld reports whether a resync that has regions to compare must not begin with them yet.
func (c *Core) resyncHeld(rep *Replica) bool {
	j := rep.resync
	if c.newHold == nil || rep.host != nil || j.total == 0 || j.released {
		return false
	}
	if j.hold == nil {
		j.hold = c.newHold(rep.Disk)
	}
	j.released = !j.hold.HoldsResync(int64(j.total)*c.geometry.RegionSize(), c.clock.tick)
	return !j.released
}

// migrationHeld reports whether an extent group must not begin its planned move yet.
func (c *Core) migrationHeld(group block.GroupIndex) bool {
	m := &c.migration
	if c.newHold == nil || c.shortage.on {
		return false
	}
	if m.hold == nil {
		m.hold = c.newHold(m.plan.To)
	}
	return m.hold.HoldsExtentGroup(group, c.clock.tick)
}
