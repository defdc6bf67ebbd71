package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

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
