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
	next.Runs = slices.Clone(next.Runs)
	m.plan, m.due = next, len(next.Runs) > 0
	for _, mb := range mp.Members {
		cp := c.replicaOn(mb.Disk)
		cp.migration.leftover = mb.Leftover
		cp.room.observe(mb.Full)
	}
	switch m.phase {
	case migrationIdle, migrationPlacing:
	case migrationVerifying, migrationDropping:
		m.cancelled = !next.orders(m.from.Disk, block.DiskID{}, c.drops.runs...)
	default:
		from, to, _ := change(m.was, m.run)
		m.cancelled = !next.orders(from, to, m.run.Index)
	}
}

// orders reports whether the move includes a change to the given extent groups.
func (m *Move) orders(from, to block.DiskID, runs ...block.RunIndex) bool {
	return m.From == from && m.To == to &&
		!slices.ContainsFunc(runs, func(r block.RunIndex) bool { return !slices.Contains(m.Runs, r) })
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
	if len(m.plan.Runs) == 0 {
		return
	}
	m.plan.Runs = slices.DeleteFunc(m.plan.Runs, func(r block.RunIndex) bool {
		set := c.runs.committed(r)
		return set != nil && !m.plan.pending(set)
	})
	if len(m.plan.Runs) == 0 {
		m.plan, m.due = Move{}, false
		c.reads.want() // the policy in effect may have changed
	}
}

// plannedGroups yields the extent groups that still have to make the planned move, in its order.
func (c *Core) plannedRuns() iter.Seq2[block.RunIndex, *replicaSet] {
	return func(yield func(block.RunIndex, *replicaSet) bool) {
		plan := &c.migration.plan
		for _, r := range plan.Runs {
			if set := c.runs.committed(r); set != nil && plan.pending(set) && !yield(r, set) {
				return
			}
		}
	}
}

// nextPlanned returns the first planned extent group that has a source, preferring those with waiting
// writes. Each failure moves on by one group, so that an unreadable one does not block the rest.
func (c *Core) nextPlanned() (run block.RunIndex, ok bool) {
	var waiting, first, rest []block.RunIndex
	if from := c.migration.plan.From; !from.IsZero() {
		waiting = c.shortage.refusedRuns(c, &c.replicaOn(from).refusal)
	}
	for r, set := range c.plannedRuns() {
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
