package core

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
