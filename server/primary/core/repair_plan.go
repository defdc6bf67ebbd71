package core

import (
	"cmp"
	"slices"
)

// repairKind says why a repair runs. It never changes. See "Repairs" in server/primary/DESIGN.md.
type repairKind uint8

const (
	// These kinds copy from one source, because the replicas may differ.
	kindPartial    repairKind = iota + 1 // a mutation may have reached only some replicas
	kindReconcile                        // a region was dirty at a takeover
	kindResync                           // a step of a resync or migration
	kindBadSectors                       // a replica without checksums failed a read

	// These kinds verify replicas that should be identical.
	kindDamage  // a replica with checksums failed a read
	kindRetry   // a request failed on all replicas, and is retried afterwards
	kindSources // another repair found one of its sources damaged
	kindScrub   // a step of a scrub or patrol
	kindDrop    // a step of the verification before a replica is dropped
)

func (k repairKind) String() string {
	return [...]string{
		"unset", "partial", "reconcile", "resync", "bad sectors", "damage", "retry", "sources", "scrub", "drop",
	}[k]
}

// verifies reports whether the repair looks for damage in replicas that should be identical.
func (k repairKind) verifies() bool { return k >= kindDamage }

// optional reports whether the repair only rewrites damaged blocks, and so does not wait for space.
func (k repairKind) optional() bool { return k == kindBadSectors || k.verifies() }

// repairPhase says whether a repair still tries the cheap way. It only rises.
type repairPhase uint8

const (
	phaseOptimistic repairPhase = iota // a verification only reads; a resync needs one source
	phaseThorough                      // a verification may write; a resync needs all sources
)

// overtaking says what a repair has overtaken in the range lock. It only rises.
type overtaking uint8

const (
	overtookNothing overtaking = iota
	overtookOp                 // an op that may have left the replicas different
	overtookPartial            // an op that has left them different
)

// partialRepair completes or undoes op's mutation, and then answers it with err.
func partialRepair(op *Op, err error) *repair {
	m := &repair{kind: kindPartial, off: op.Req.Offset, length: op.Req.Length, old: op.old, stale: op.bad, err: err}
	if err != nil && op.checked { // the write has failed everywhere, so any content will do
		m.stale = nil
	}
	m.next(true)
	return m
}

// splitRepair takes over one window of m. Only a reconciliation waits for such a part.
func splitRepair(m *repair, w window) *repair {
	part := &repair{kind: kindPartial, off: w.off, length: w.end - w.off, old: m.old, stale: m.stale}
	if m.kind == kindReconcile {
		part.kind = kindReconcile
	}
	part.next(true)
	return part
}

func reconcileRepair(off, length int64) *repair {
	return &repair{kind: kindReconcile, off: off, length: length}
}

// resyncRepair copies to target. leaving is the replica that a migration replaces, or nil.
func resyncRepair(off, length int64, target, leaving *Replica) *repair {
	return &repair{kind: kindResync, off: off, length: length, resyncing: target, life: target.life, leaving: leaving}
}

func badSectorsRepair(off, length int64, unreadable *Replica) *repair {
	return &repair{kind: kindBadSectors, off: off, length: length, bad: []*Replica{unreadable}}
}

// damageRepair skips the optimistic phase, because it expects blocks to rewrite.
func damageRepair(off, length int64) *repair {
	return &repair{kind: kindDamage, off: off, length: length, phase: phaseThorough}
}

func retryRepair(w window) *repair {
	return &repair{kind: kindRetry, off: w.off, length: w.end - w.off}
}

// sourcesRepair verifies the sources that finder found damaged. It delays finder's migration, if
// there is one, so that the leaving replica can still be a source.
func sourcesRepair(off, length int64, finder *repair) *repair {
	m := &repair{kind: kindSources, off: off, length: length}
	if finder.kind == kindResync && finder.leaving != nil && !finder.obsolete() {
		m.leaving, m.delays = finder.leaving, finder.resyncing.resync
	}
	return m
}

func scrubRepair(off, length int64, step *scrubStep) *repair {
	return &repair{kind: kindScrub, off: off, length: length, step: step}
}

func dropRepair(off, length int64, leaving *Replica, v *verification) *repair {
	return &repair{kind: kindDrop, off: off, length: length, leaving: leaving, verification: v}
}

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
