package core

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// AskTurn waits until a resync, migration or scrub may compare and copy a range. The range is not
// locked meanwhile. The result goes to TurnCame.
type AskTurn struct {
	From, To  block.DiskID // From is the likely source
	Length    int64
	MayBeSlow bool // it should yield to clients as far as possible

	repair *repair
}

func (AskTurn) action() {}

// TakeTurns makes the core precede each step of a resync or migration with AskTurn.
func (c *Core) TakeTurns() { c.takesTurns = true }

// startStep starts one repair of a resync, migration or scrub, when its turn comes.
func (c *Core) startStep(m *repair) {
	if !c.takesTurns {
		c.startRepair(m)
		return
	}
	a := AskTurn{Length: m.length, MayBeSlow: c.mayBeSlow(m), repair: m}
	replicas := c.runs.committed(block.RunIndex(m.off >> c.runShift)).replicas
	if a.To = replicas[len(replicas)-1].Disk; m.kind == kindResync {
		a.To = m.resyncing.Disk
	}
	for _, cp := range replicas {
		if cp.inSync() && isComplete(cp) && (a.From.IsZero() || cp.local) {
			a.From = cp.Disk
		}
	}
	c.act(a)
}

// TurnCame takes the result of AskTurn. paced becomes Equalise.Paced. It returns false if the step
// is no longer needed.
func (c *Core) TurnCame(a AskTurn, paced bool) bool {
	m := a.repair
	c.audit.turnCame(m)
	if c.over != nil || m.obsolete() {
		return false
	}
	if paced {
		m.turn = a.To
	}
	c.startRepair(m)
	return true
}

// Degraded reports whether a committed run has a replica that is out of sync or out of service.
func (c *Core) Degraded(run block.RunIndex) bool {
	return slices.ContainsFunc(c.runs.committed(run).replicas, func(cp *Copy) bool { return !isCurrent(cp) })
}

// CopyIsUrgent reports whether writes wait for the volume's migration, which is then not paced.
func (c *Core) CopyIsUrgent() bool { return c.short.on || c.migration.plan.Urgent }

// Migrates reports whether the repair is a step of a migration.
func (a Equalise) Migrates() bool { return a.To.host != nil }

// mayBeSlow reports whether a repair is a step of a scrub or of a move that only balances space.
func (c *Core) mayBeSlow(m *repair) bool {
	return m.kind == kindScrub || m.migrates() && c.migration.plan.Balances
}

// ServesClients reports whether requests go to the replica.
func (cp *Copy) ServesClients() bool { return cp.state == replicaLive && cp.runs > 0 }
