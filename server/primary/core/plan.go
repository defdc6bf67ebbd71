package core

import (
	"iter"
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
