package core

import (
	"fmt"
	"slices"
	"time"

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

// Before a drop, the replicas that stay are checked and repaired, with the leaving one as a source.
// See "Before a replica is deleted" in server/primary/CHECKS.md.

// dropEvery is how long verified extent groups are collected for one DropReplica. A new primary repeats
// that much work, and one group.
const dropEvery = 2 * time.Second

// drops is the progress of a drop, one batch of extent groups at a time. A group loses a replica only
// when the others are verified, in sync and flushed.
type drops struct {
	groups     []block.GroupIndex        // of the current batch
	current    *verification             // of the last of them
	batchEnds  time.Duration             // when the verified extent groups are dropped
	held       map[block.GroupIndex]bool // failed groups, which wait until the others are done; never iterated
	why        string                    // the reason for the last of them
	reconciled bool                      // this drop has repeated the reconciliation
}

// verification is the progress of checking one extent group.
type verification struct {
	survey    *survey
	offset    int64 // of the next step
	running   int
	lookahead lookahead

	conflicts   []block.Range // the first that were found
	mayBeIntact bool          // a lost block may be intact on a replica that could not be read
	full        *Replica      // it had no room for a repair
}

// verifyNext starts to verify the next extent group that can do without the replica, if there is one.
func (d *drops) verifyNext(c *Core) bool {
	m := &c.migration
	for r, set := range c.plannedGroups() {
		if set.restAre(m.from, isCurrent) && !d.held[r] && !slices.Contains(d.groups, r) {
			if len(d.groups) > 0 && c.migrationHeld(r) { // the batch ends, and the next one waits
				return false
			}
			off, _ := c.groupRange(r)
			sources := set.current()
			relation := Relation{Purpose: ForDrop, Sources: sources, Target: keeperOfNotes(sources, m.from)}
			d.current = &verification{survey: c.startRelatedSurvey(r, relation, false), offset: off}
			d.groups = append(d.groups, r)
			return true
		}
	}
	return false
}

// advanceVerification advances the checks of a drop, and ends its batch when that is due.
func (d *drops) advanceVerification(c *Core) {
	m := &c.migration
	if m.cancelled || c.handover != handoverNone || !d.mayDrop(c) || !d.keptAre(c, isCurrent) {
		c.endMigration()
		return
	}
	for d.verifyAhead(c, d.current) {
		if why := d.objection(c, d.current); why != "" {
			if d.held == nil {
				d.held = map[block.GroupIndex]bool{}
			}
			d.held[d.current.survey.group], d.why, d.groups = true, why, d.groups[:len(d.groups)-1]
		}
		if n := len(d.groups); n == MaxGroupsPerAllocation || n > 0 && c.clock.tick >= d.batchEnds || !d.verifyNext(c) {
			d.endBatch(c)
			return
		}
	}
}

// verifyAhead keeps several checks running, and reports whether all have ended.
func (d *drops) verifyAhead(c *Core, v *verification) bool {
	if v.survey.waits > 0 {
		return false
	}
	_, end := c.groupRange(v.survey.group)
	for v.offset < end && v.running < v.lookahead.steps() {
		var off int64
		if off, v.offset = c.nextData(v.survey, v.offset); off < v.offset {
			v.running++
			c.startStep(dropRepair(off, v.offset-off, c.migration.from, v).following(v.survey))
		}
	}
	return v.running == 0 && !c.leavingNote(v.survey)
}

// add notes what one check has found.
func (v *verification) add(a Check, r *CheckResult) {
	if len(v.conflicts) == 0 {
		v.conflicts = r.Conflicts
	}
	asked := slices.Contains(a.Sources, a.Op.repair.leaving)
	v.mayBeIntact = v.mayBeIntact || len(r.Lost) > 0 && (r.Unreadable || !asked)
}

// objection says why a verified extent group must keep the leaving replica. It is empty if it need not.
func (d *drops) objection(c *Core, v *verification) string {
	from := c.migration.from.Disk
	switch {
	case len(v.conflicts) > 0:
		return fmt.Sprintf("the replicas differ without a majority at offset %d, so the one on disk %s is kept until that block is overwritten",
			v.conflicts[0].Offset, from)
	case v.full != nil:
		return fmt.Sprintf("disk %s has no room to repair its replica, so the one on disk %s is kept", v.full.Disk, from)
	case v.mayBeIntact:
		return fmt.Sprintf("extent group %d has damaged blocks whose last copy may be on disk %s, which cannot be read; that replica is kept until it can be read or those blocks are overwritten",
			v.survey.group, from)
	}
	return ""
}

// endBatch goes on to drop the verified extent groups. If there are none, the drop is tried again later.
func (d *drops) endBatch(c *Core) {
	m := &c.migration
	switch {
	case len(d.groups) > 0:
		m.phase = migrationDropping
	case len(d.held) > 0:
		d.held = nil
		c.migrationFailed(d.why)
	default:
		m.notBefore = c.clock.tick + RetryEvery
		c.endMigration()
	}
}

// compares reports whether a repair is a check even without checksums, because a replica that could
// correct the others is about to be deleted.
func (m *repair) compares(set *replicaSet) bool {
	return m.leaving != nil && (m.kind.verifies() || isCurrent(m.leaving) && set.sources() > 1)
}

// leavingFor returns the replica that a guest replaces, or nil.
func (c *Core) leavingFor(rep *Replica) *Replica {
	if rep.host == nil {
		return nil
	}
	return c.migration.from
}

// repairSources starts the check of sources that a step has found damaged.
func (c *Core) repairSources(a Check) {
	m := sourcesRepair(a.Offset, a.Length, a.Op.repair)
	if m.delays != nil {
		m.delays.running++
	}
	c.startRepair(m)
}
