package core

import (
	"cmp"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// RepairStep is the largest number of bytes that a repair compares and copies at a time.
const RepairStep = 1 << 20

// repair makes the replicas of a range identical. It runs in an op that locks the range
// exclusively.
type repair struct {
	off, length    int64
	resyncing      *Copy   // if set, the only target: a replica that resyncs
	life           uint64  // of that replica
	old            *Copy   // preferred source: it has the content from before a failed write
	stale          []*Copy // never a source: they failed a write that the others did
	reconciliation bool    // part of the reconciliation
	optional       bool    // it only rewrites bad sectors, so it does not wait for space
	overtook       bool    // an op behind it may have left the replicas different
	err            error   // the answer to its request, if it has one
	copied         int64   // bytes copied

	// For the op's present window.
	from     *Copy   // preferred source; if nil, repairSource chooses
	bad      []*Copy // not usable as a source
	reversed bool    // from is a target that had no room

	// For the Equalise actions that are under way.
	waits []*Copy // targets that have not answered
	again bool    // one failed
	full  *Copy   // an in-sync target that had no room
	paced bool    // it waited for its turn
}

// whole is the repair's range in whole blocks, which the lock's grain covers.
func (m *repair) whole() window {
	const grain = block.LockGrain
	return wholeRange(m.off/grain*grain, (m.off+m.length+grain-1)/grain*grain)
}

// next forgets what was learnt about the previous window, if the window has changed.
func (m *repair) next(changed bool) bool {
	if changed {
		m.from, m.bad, m.reversed = m.old, slices.Clone(m.stale), false
	}
	return changed
}

// startRepair enqueues a repair in the range lock.
func (c *Core) startRepair(m *repair) {
	op := c.takeOp()
	op.repair, op.window = m, m.whole()
	if c.locks.acquire(op, m.off, m.length, true) {
		c.setState(op, opReady)
	} else {
		c.setState(op, opQueued)
	}
}

// repairPartial turns a mutation that only some replicas may have done into a repair, which keeps
// its place in the lock. A client that is gone is answered at once.
func (c *Core) repairPartial(op *Op, err error) {
	op.partial = false
	m := &repair{off: op.Req.Offset, length: op.Req.Length, old: op.old, stale: op.bad, err: err}
	m.next(true)
	if op.conn.state == connClosed {
		c.answer(op, err)
	}
	c.setState(op, opReady)
	op.repair, op.window = m, m.whole()
}

// examineRepair starts the repair of a window, or finds that a replica it needs is not live.
func (c *Core) examineRepair(op *Op) {
	m := op.repair
	work, obstacle := c.planRepair(op)
	switch obstacle {
	case replicaMissing:
		c.setState(op, opBlocked)
		return
	case noReadableSource:
		if len(m.bad) > len(m.stale) && m.next(op.window.shrink()) {
			return // still ready
		}
		c.diverged = true
		if m.err == nil {
			m.err = errUnreadable
		}
		if m.resyncing != nil { // never invent content for a block that no replica can read
			c.lose(m.resyncing, errNoSource)
			work = nil
		}
	}
	if len(work) == 0 {
		c.windowRepaired(op)
		return
	}
	c.sequence++
	op.first = c.sequence
	c.mutating++
	m.waits, m.again, m.full = m.waits[:0], false, nil
	m.paced = false // its turn covers one attempt
	c.enterEpoch(op)
	c.setState(op, opRepairing)
	for _, a := range work {
		a.From.busy++
		a.To.busy++
		m.waits = append(m.waits, a.To)
		a.Sequence = op.first
		c.act(a)
	}
}

// obstacle is why a window cannot be repaired, or not all of it.
type obstacle uint8

const (
	noObstacle obstacle = iota
	noReadableSource
	replicaMissing
)

// planRepair lists the comparisons that repair an op's window.
func (c *Core) planRepair(op *Op) (work []Equalise, found obstacle) {
	m := op.repair
	if m.resyncing != nil && m.resyncing.life != m.life {
		return nil, noObstacle
	}
	for off, stop := op.window.off, int64(0); off < op.window.end; off = stop {
		var index setIndex
		if index, stop = c.stretch(off, op.window.end); index < firstSet {
			continue
		}
		set := c.runs.set(index)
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
			if !slices.ContainsFunc(m.bad, func(cp *Copy) bool { return slices.Contains(set.replicas, cp) }) {
				return nil, replicaMissing
			}
			found = noReadableSource
			continue
		}
		all := m.resyncing != nil && m.resyncing.host != nil && c.mayDiffer(m, set, off, stop)
		for _, cp := range targets {
			if cp != from {
				work = append(work, Equalise{Op: op, Offset: off, Length: stop - off, From: from, To: cp, All: all, Paced: m.paced, MayBeSlow: m.mayBeSlow(set)})
			}
		}
	}
	return work, found
}

// writeLost reports whether all replicas that did the repair's write have been marked out since.
func (m *repair) writeLost(set *replicaSet) bool {
	return len(m.stale) > 0 && !slices.ContainsFunc(set.replicas, func(cp *Copy) bool {
		return cp.inSync() && !slices.Contains(m.stale, cp)
	})
}

// targets are the replicas of a stretch that a repair makes equal to its source, which may be among
// them. ok is false if the repair has to wait for one.
func (c *Core) targets(op *Op, set *replicaSet, off, end int64) (list []*Copy, ok bool) {
	if j := op.repair.resyncing; j != nil {
		if slices.Contains(set.replicas, j) {
			list = []*Copy{j}
		}
		return list, true
	}
	if !c.replicated(set) && !slices.ContainsFunc(set.replicas, func(cp *Copy) bool { return cp.state == replicaResyncing }) {
		return nil, true
	}
	for _, cp := range set.replicas {
		switch {
		case cp.writable(c.geometry, off, end):
			list = append(list, cp)
		case op.skips(cp):
			if cp.state != replicaLive { // else it has lost the extent, and has to resync
				cp.reconciled = 0 // it is reconciled when it returns
			}
		case cp.required():
			return nil, false
		}
	}
	if len(list) < 2 {
		return nil, true
	}
	return list, true
}

// windowRepaired goes on to a repair's next window, or to its end.
func (c *Core) windowRepaired(op *Op) {
	m := op.repair
	if m.next(op.window.advance()) {
		c.setState(op, opReady)
		return
	}
	m.next(op.window != m.whole())
	op.window = m.whole() // if a sync fails, all of it is compared again
	c.syncRepair(op)
}

// replicated reports whether a set has more than one required replica.
func (c *Core) replicated(set *replicaSet) bool {
	n := 0
	for _, cp := range set.replicas {
		if cp.required() {
			n++
		}
	}
	return n > 1
}

// repairSource returns the replica whose content the others receive. Among the readable replicas it
// prefers the one that clients may have read from: the first reconciled, or else the most recently
// in service.
func (c *Core) repairSource(set *replicaSet, off, end int64, but []*Copy) *Copy {
	var best *Copy
	for _, cp := range set.replicas {
		if !cp.readable(c.geometry, off, end) || slices.Contains(but, cp) {
			continue
		}
		if best == nil {
			best = cp
		} else if order := cp.seniority(best); order > 0 || order == 0 && cp.local && !best.local {
			best = cp
		}
	}
	return best
}

// seniority is positive if clients may have read content from cp that o lacks, and negative in the
// opposite case.
func (cp *Copy) seniority(o *Copy) int {
	return cmp.Or(cmp.Compare(o.reconciled, cp.reconciled), cmp.Compare(cp.lastServed, o.lastServed))
}

// Equalised takes the result of Equalise: the bytes copied, or an error and the replica that caused
// it.
func (c *Core) Equalised(a Equalise, copied int64, of *Copy, err error) {
	op, m := a.Op, a.Op.repair
	a.From.busy--
	a.To.busy--
	i := slices.Index(m.waits, a.To)
	m.waits = slices.Delete(m.waits, i, i+1)
	m.copied += copied
	c.copied += copied
	switch {
	case err == nil:
	case c.over != nil:
		c.diverged = true
	case of == a.From && (errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrCorrupt)):
		m.bad, m.again = append(m.bad, of), true
	case errors.Is(err, block.ErrNoSpace) && of == a.To && reversible(a):
		m.from, m.reversed, m.again = of, true, true
	case errors.Is(err, block.ErrNoSpace) && of.required(): // only the planner may have it marked out
		m.again, m.full = true, of
	case errors.Is(err, block.ErrNoSpace) && c.planned && of == m.resyncing && of.host == nil && of.life == m.life:
		of.resync.noRoom = true
	default:
		c.callFailed(of, err)
		m.again = true
	}
	if len(m.waits) > 0 {
		return
	}
	c.mutating--
	c.begun[op.epoch%2]--
	switch {
	case c.over != nil:
		c.repaired(op)
	case !m.again:
		c.windowRepaired(op)
	case m.full == nil, m.next(op.window.shrink()): // each full replica may lack other blocks
		c.setState(op, opReady)
	case m.optional:
		c.windowRepaired(op)
	case op.Req == nil && op.window != m.whole():
		c.splitOff(op)
		c.windowRepaired(op)
	default:
		c.waitForSpace(op, m.full.Disk, errFull)
	}
}

// splitOff leaves a block that has to wait for space to a repair of its own, so that the rest of
// the range can be released. The new repair goes ahead of the requests that wait for the block.
func (c *Core) splitOff(op *Op) {
	m, w := op.repair, op.window
	part := &repair{off: w.off, length: w.end - w.off, old: m.old, stale: m.stale, reconciliation: m.reconciliation}
	part.next(true)
	if part.reconciliation {
		c.reconciliation.running++
	}
	c.startRepair(part)
	c.overtake()
}

// reversible reports whether a target that has no room may be the source instead. No client was
// told of the content that it lacks, or read it, so the other replicas can take the old one back.
func reversible(a Equalise) bool {
	m := a.Op.repair
	return m.resyncing == nil && !m.reversed && (m.from == nil || a.Op.window.blocks() == 1) &&
		a.To.inSync() && a.To.reconciled == a.From.reconciled
}

// syncRepair ends a repair, after syncing it if its request is durable or the volume is
// write-through. No cache epoch would tell a reader that a power failure had undone it.
func (c *Core) syncRepair(op *Op) {
	m := op.repair
	// A resync has its own final sync.
	if !c.syncsWrites() && !op.durable || m.resyncing != nil {
		c.repaired(op)
		return
	}
	c.setState(op, opSyncing)
	op.pending = 0
	for off, end := m.off, m.off+m.length; off < end; {
		set, stop := c.stretch(off, end)
		if set >= firstSet {
			for _, cp := range c.runs.set(set).replicas {
				switch {
				case !cp.required(), !cp.syncable() && op.skips(cp):
				case !cp.syncable():
					c.setState(op, opBlocked)
					return
				default:
					cp.syncFor(op)
				}
			}
		}
		off = stop
	}
	if op.pending == 0 {
		c.repaired(op)
	}
}

// repaired ends a repair and answers its request, if it has one.
func (c *Core) repaired(op *Op) {
	m := op.repair
	if op.Req != nil {
		c.answer(op, m.err)
	}
	c.drop(op)
	switch {
	case m.reconciliation:
		c.reconciliation.running--
	case m.resyncing != nil && m.resyncing.life == m.life:
		m.resyncing.resync.compared(m.copied)
	}
}
