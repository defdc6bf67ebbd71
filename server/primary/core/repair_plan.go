package core

import (
	"cmp"
	"slices"
)

// obstacle is why a window cannot be repaired, or not all of it.
type obstacle uint8

const (
	noObstacle obstacle = iota
	noReadableSource
	replicaMissing
)

// planRepair lists the RepairRange and Check actions that repair an op's window.
func (c *Core) planRepair(op *Op) (work []Action, found obstacle) {
	m := op.repair
	if m.obsolete() {
		return nil, noObstacle
	}
	for off, stop := op.window.off, int64(0); off < op.window.end; off = stop {
		var index setIndex
		if index, stop = c.groups.stretch(off, op.window.end); index < firstSet {
			continue
		}
		set := c.groups.set(index)
		if m.kind.verifies() && !c.checks(m, set) { // checksums were switched off
			continue
		}
		if m.writeLost(set) {
			found = noReadableSource
			continue
		}
		targets, ok := c.targets(op, set, off, stop)
		if !ok {
			return nil, replicaMissing
		}
		if len(targets) == 0 {
			continue
		}
		from := m.from // it may have been marked out since, and be resyncing
		if !slices.Contains(targets, from) || !from.readable(c.geometry, off, stop) || slices.Contains(m.bad, from) {
			from = c.repairSource(set, off, stop, m.bad)
		}
		if from == nil {
			if !slices.ContainsFunc(m.bad, func(rep *Replica) bool { return slices.Contains(set.replicas, rep) }) {
				return nil, replicaMissing
			}
			found = noReadableSource
			continue
		}
		all := m.migrates() && (m.overtook != overtookNothing || c.mayDiffer(m.resyncing, set, off, stop))
		if c.checks(m, set) {
			a, ok := c.planCheck(Check{Op: op, Offset: off, Length: stop - off, Targets: targets, All: all}, set, from)
			if !ok {
				return nil, replicaMissing
			}
			work = append(work, a)
			continue
		}
		for _, rep := range targets {
			if rep != from {
				work = append(work, RepairRange{Op: op, Offset: off, Length: stop - off, From: from, To: rep, All: all, Paced: !m.turn.IsZero(), MayBeSlow: c.mayBeSlow(m)})
			}
		}
	}
	return work, found
}

// writeLost reports whether all replicas that did the repair's write have been marked out since.
func (m *repair) writeLost(set *replicaSet) bool {
	return len(m.stale) > 0 && !slices.ContainsFunc(set.replicas, func(rep *Replica) bool {
		return rep.inSync() && !slices.Contains(m.stale, rep)
	})
}

// targets are the replicas of a stretch that a repair makes equal to its source, which may be among
// them. ok is false if the repair has to wait for one.
func (c *Core) targets(op *Op, set *replicaSet, off, end int64) (list []*Replica, ok bool) {
	if j := op.repair.resyncing; j != nil {
		if slices.Contains(set.replicas, j) {
			list = []*Replica{j}
		}
		return list, true
	}
	alone, replicated := op.repair.checksAlone(set), countFunc(set.replicas, (*Replica).required) > 1
	if !alone && !replicated && !slices.ContainsFunc(set.replicas, func(rep *Replica) bool { return rep.state == replicaResyncing }) {
		return nil, true
	}
	for _, rep := range set.replicas {
		switch {
		case op.repair.spared && rep == op.repair.leaving:
		case rep.writable(c.geometry, off, end):
			list = append(list, rep)
		case op.skips(rep):
			if rep.state != replicaLive { // else it has lost the extent, and has to resync
				rep.reconciled = 0 // it is reconciled when it returns
			}
		case rep.required():
			return nil, false
		}
	}
	if len(list) < 2 && !alone {
		return nil, true
	}
	return list, true
}

// repairSource returns the replica whose content the others receive. Among the readable replicas it
// prefers the one that clients may have read from: the first reconciled, or else the most recently
// in service.
func (c *Core) repairSource(set *replicaSet, off, end int64, but []*Replica) *Replica {
	var best *Replica
	for _, rep := range set.replicas {
		if !rep.readable(c.geometry, off, end) || slices.Contains(but, rep) {
			continue
		}
		if best == nil {
			best = rep
		} else if order := rep.seniority(best); order > 0 || order == 0 && rep.local && !best.local {
			best = rep
		}
	}
	return best
}

// seniority is positive if clients may have read content from rep that o lacks, and negative in the
// opposite case.
func (rep *Replica) seniority(o *Replica) int {
	return cmp.Or(cmp.Compare(o.reconciled, rep.reconciled), cmp.Compare(rep.lastServed, o.lastServed))
}
