package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Work is a kind of background work. The driver paces each kind separately.
type Work uint8

// The kinds of Work. See server/primary/PACING.md.
const (
	WorkRebuild         Work = iota // a resync or migration of a live volume that lacks a replica
	WorkSnapshotRebuild             // the same of a snapshot; see rebuildYields
	WorkMove                        // any other migration or drop that is not for balance
	WorkBalance
	WorkScrub // also a patrol
	WorkKinds // their number
)

// Yields reports whether a delay of the work puts nothing at risk.
func (w Work) Yields() bool { return w == WorkBalance || w == WorkScrub }

// Ticket identifies a step that the driver has admitted. It is never 0.
type Ticket uint64

// Permit is the driver's admission of a step. It is zero if the step is not paced.
type Permit struct {
	Ticket Ticket
	Window int // how many steps the driver now runs at a time
}

// Turn is how a step is paced.
type Turn struct {
	Work   Work
	Ticket Ticket // the driver may set it before TurnCame
}

// Turn returns the turn that the action asks for.
func (a AskTurn) Turn() *Turn { return &a.repair.pace }

// Turn returns the turn of the op of a running RepairRange or Check.
func (op *Op) Turn() Turn { return op.repair.pace }

// RebuildYields reports whether the rebuild of a committed extent group is WorkSnapshotRebuild.
func (c *Core) RebuildYields(group block.GroupIndex) bool {
	return c.rebuildYields(c.groups.committed(group).replicas)
}

// rebuildYields is true for a snapshot, unless it is down to the last of three or more replicas.
// With two replicas, the live volumes that it would compete with are on their last one too.
func (c *Core) rebuildYields(replicas []*Replica) bool {
	var current, missing int
	for _, rep := range replicas {
		switch {
		case rep.host != nil:
		case isCurrent(rep):
			current++
		default:
			missing++
		}
	}
	return c.info.Snapshot && (current > 1 || missing < 2)
}

// PlannedTarget returns the target of the volume's planned move, or zero.
func (c *Core) PlannedTarget() block.DiskID { return c.migration.plan.To }

// lookahead is the window in an activity's last permit.
type lookahead int

// steps returns how many steps the activity keeps started: enough that one waits for the window.
func (l lookahead) steps() int {
	const least = 4
	return max(int(l)+1, least)
}

// AskTurn waits until a resync, migration or scrub may compare and copy a range. The range is not
// locked meanwhile. The result goes to TurnCame.
type AskTurn struct {
	From, To block.DiskID // From is the likely source
	Length   int64
	Window   int // how many steps the driver now runs at a time; it may set this before TurnCame

	repair *repair
}

func (AskTurn) action() {}

// startStep starts one repair of a resync, migration or scrub, when its turn comes.
func (c *Core) startStep(m *repair) {
	a := AskTurn{Length: m.length, repair: m}
	replicas := c.groups.committed(block.GroupIndex(m.off >> c.groups.shift)).replicas
	if a.To = replicas[len(replicas)-1].Disk; m.kind == kindResync {
		a.To = m.resyncing.Disk
	}
	for _, rep := range replicas {
		if rep.inSync() && isComplete(rep) && (a.From.IsZero() || rep.local) {
			a.From = rep.Disk
		}
	}
	m.pace.Work = c.workOf(m, replicas)
	c.act(a)
}

// workOf classifies a step, given the replicas of its extent group.
func (c *Core) workOf(m *repair, replicas []*Replica) Work {
	degraded := slices.ContainsFunc(replicas, func(rep *Replica) bool { return rep.host == nil && !isCurrent(rep) })
	switch {
	case m.kind == kindScrub:
		return WorkScrub
	case c.mayBeSlow(m):
		return WorkBalance
	case m.kind != kindResync || !degraded:
		return WorkMove
	case c.rebuildYields(replicas):
		return WorkSnapshotRebuild
	}
	return WorkRebuild
}

// TurnCame takes the result of AskTurn. paced becomes RepairRange.Paced. It returns false if the step
// is no longer needed.
func (c *Core) TurnCame(a AskTurn, paced bool) bool {
	m := a.repair
	c.audit.turnCame(m)
	if c.over != nil || m.obsolete() {
		return false
	}
	if m.began = c.clock.latest; paced {
		m.turn = a.To
	}
	switch window := lookahead(a.Window); m.kind {
	case kindResync:
		m.resyncing.resync.lookahead = window
	case kindDrop:
		m.verification.lookahead = window
	case kindScrub:
		c.scrub.lookahead = window
	}
	c.startRepair(m)
	return true
}

// Degraded reports whether a committed extent group has a replica that is out of sync or out of service.
func (c *Core) Degraded(group block.GroupIndex) bool {
	return slices.ContainsFunc(c.groups.committed(group).replicas, func(rep *Replica) bool { return !isCurrent(rep) })
}

// CopyIsUrgent reports whether writes wait for the volume's migration, which is then not paced.
func (c *Core) CopyIsUrgent() bool { return c.shortage.on || c.migration.plan.Urgent }

// Migrates reports whether the repair is a step of a migration.
func (a RepairRange) Migrates() bool { return a.To.host != nil }

// mayBeSlow reports whether a repair is a step of a scrub or of a move that only balances space.
func (c *Core) mayBeSlow(m *repair) bool {
	return m.kind == kindScrub || m.migrates() && c.migration.plan.Balances
}

// ServesClients reports whether requests go to the replica.
func (rep *Replica) ServesClients() bool { return rep.state == replicaLive && rep.groups > 0 }

// Resyncs reports whether the repair is a step of a resync or migration. No client reads the target
// until every such step has succeeded, so the driver may use a block.Fill. The driver can call it
// without holding the core, until it reports the result.
func (a RepairRange) Resyncs() bool { return a.Op != nil && a.Op.repair.kind == kindResync }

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
