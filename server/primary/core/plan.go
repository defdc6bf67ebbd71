package core

import (
	"iter"
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file decides which extent group migrates next. Safety does not depend on the planner's Move.

// adoptPlan records which migrations a map asks for. A new order is tried without delay, and
// cancels a migration that it does not include.
func (c *Core) adoptPlan(mp Map) {
	m, next := &c.migration, mp.Move
	if next.From != m.plan.From || next.To != m.plan.To || next.Urgent && !m.plan.Urgent {
		m.attempts, m.lastFailure, m.notBefore, m.hold = 0, "", c.clock.tick, nil
		c.drops.held, c.drops.reconciled = nil, false
	}
	next.ExtentGroups = slices.Clone(next.ExtentGroups)
	m.plan, m.due = next, len(next.ExtentGroups) > 0
	for _, rec := range mp.Replicas {
		rep := c.replicaOn(rec.Disk)
		rep.migration.leftover = rec.Leftover
		rep.room.observe(rec.Full)
	}
	switch m.phase {
	case migrationIdle, migrationPlacing:
	case migrationVerifying, migrationDropping:
		m.cancelled = !next.orders(m.from.Disk, block.DiskID{}, c.drops.groups...)
	default:
		from, to, _ := m.batch.change()
		m.cancelled = !next.orders(from, to, m.batch.groups...)
	}
}

// orders reports whether the move includes a change to the given extent groups.
func (m *Move) orders(from, to block.DiskID, groups ...block.GroupIndex) bool {
	return m.From == from && m.To == to &&
		!slices.ContainsFunc(groups, func(r block.GroupIndex) bool { return !slices.Contains(m.ExtentGroups, r) })
}

// pending reports whether an extent group on these replicas still has to make the move.
func (m *Move) pending(set *replicaSet) bool {
	return (m.From.IsZero() || set.on(m.From)) && !set.on(m.To)
}

// strikeOff removes finished extent groups from the plan, as the metadata service does, which saves a map
// read per group.
func (c *Core) strikeOff() {
	m := &c.migration
	m.attempts, m.lastFailure, m.notBefore = 0, "", c.clock.tick
	if len(m.plan.ExtentGroups) == 0 {
		return
	}
	m.plan.ExtentGroups = slices.DeleteFunc(m.plan.ExtentGroups, func(r block.GroupIndex) bool {
		set := c.groups.committed(r)
		return set != nil && !m.plan.pending(set)
	})
	if len(m.plan.ExtentGroups) == 0 {
		m.plan, m.due = Move{}, false
		c.reads.want() // the policy in effect may have changed
	}
}

// plannedGroups yields the extent groups that still have to make the planned move, in its order.
func (c *Core) plannedGroups() iter.Seq2[block.GroupIndex, *replicaSet] {
	return func(yield func(block.GroupIndex, *replicaSet) bool) {
		plan := &c.migration.plan
		for _, r := range plan.ExtentGroups {
			if set := c.groups.committed(r); set != nil && plan.pending(set) && !yield(r, set) {
				return
			}
		}
	}
}

// nextPlanned returns the first planned extent group that has a source, preferring those with waiting
// writes. Each failure moves on by one group, so that an unreadable one does not block the rest.
func (c *Core) nextPlanned() (group block.GroupIndex, ok bool) {
	var waiting, first, rest []block.GroupIndex
	if from := c.migration.plan.From; !from.IsZero() {
		waiting = c.shortage.refusedGroups(c, &c.replicaOn(from).refusal)
	}
	for r, set := range c.plannedGroups() {
		switch {
		case set.sources() == 0:
		case slices.Contains(waiting, r):
			first = append(first, r)
		case len(rest) <= c.migration.attempts:
			rest = append(rest, r)
		case len(waiting) == 0: // a held move asks often
			return rest[c.migration.attempts], true
		}
	}
	all := append(first, rest...)
	if len(all) == 0 {
		return 0, false
	}
	return all[c.migration.attempts%len(all)], true
}

// A migration costs about 40 device flushes, however little it copies. Nearly empty extent groups
// therefore migrate in batches. See "Migration" in server/primary/REPLICAS.md.

const (
	// batchRegions bounds the regions with data in a batch, at an eighth of an extent group. The planner
	// counts a batch's data twice while it is being copied, and an interruption wastes that data.
	batchRegions   = block.ExtentsPerGroup * 64 / 8
	maxBatchGroups = 64
)

// batch is the extent groups of one migration. They all have the same placement.
type batch struct {
	groups     []block.GroupIndex // ascending once the batch is complete
	was, next  []block.DiskID     // the current placement, and the new one
	candidates []block.GroupIndex // the groups that are still to be surveyed, starting with the batch's first
	survey     *survey            // of the first candidate
	regions    int                // with data, in the surveyed groups
}

// newBatch returns a batch of one extent group, with the planned groups that could join it.
func (c *Core) newBatch(first block.GroupIndex) batch {
	m, set := &c.migration, c.groups.committed(first)
	b := batch{groups: []block.GroupIndex{first}}
	for _, rep := range set.replicas {
		b.was = append(b.was, rep.Disk)
	}
	if !m.plan.Batches || m.alone > 0 || m.attempts > 0 {
		m.alone = max(0, m.alone-1)
		return b
	}
	candidates := []block.GroupIndex{first}
	for group, other := range c.plannedGroups() {
		if other == set && group != first {
			candidates = append(candidates, group)
		}
		if len(candidates) == maxBatchGroups {
			break
		}
	}
	if len(candidates) > 1 {
		b.candidates = candidates
	}
	return b
}

// gather adds candidates while their data fits, and reports whether the batch is complete. A write that
// waits for the migration must not wait for further groups.
func (b *batch) gather(c *Core) bool {
	for len(b.candidates) > 0 && !c.CopyIsUrgent() {
		next := b.candidates[0]
		if b.survey == nil {
			sources := c.groups.committed(next).current()
			b.survey = c.startSurvey(next, sources[:min(1, len(sources))], false)
		}
		if b.survey.waits > 0 {
			return false
		}
		for _, regions := range b.survey.data {
			b.regions += bits.OnesCount64(regions)
		}
		if b.regions > batchRegions || !slices.Contains(c.migration.plan.ExtentGroups, next) {
			break
		}
		if next != b.groups[0] && !c.migrationHeld(next) {
			b.groups = append(b.groups, next)
		}
		b.survey, b.candidates = nil, b.candidates[1:]
	}
	b.survey, b.candidates = nil, nil
	slices.Sort(b.groups)
	return true
}

// change returns the disk that the new placement removes and the disk that it adds. Either may be
// zero. ok is false if the placements differ in more than that.
func (b *batch) change() (from, to block.DiskID, ok bool) {
	removed, added := difference(b.was, b.next), difference(b.next, b.was)
	if len(removed) > 0 {
		from = removed[0]
	}
	if len(added) > 0 {
		to = added[0]
	}
	return from, to, len(removed) <= 1 && len(added) <= 1 && len(b.next) == len(b.was)-len(removed)+len(added)
}

// difference returns the disks that are in a but not in b.
func difference(a, b []block.DiskID) []block.DiskID {
	return slices.DeleteFunc(slices.Clone(a), func(d block.DiskID) bool { return slices.Contains(b, d) })
}

// place puts all extent groups of the batch on the disks.
func (b *batch) place(c *Core, disks []block.DiskID) {
	for _, group := range b.groups {
		c.commitGroup(ExtentGroup{Index: group, Disks: disks})
	}
}

// has reports whether a complete batch includes an extent group.
func (b *batch) has(group block.GroupIndex) bool {
	_, found := slices.BinarySearch(b.groups, group)
	return found
}
