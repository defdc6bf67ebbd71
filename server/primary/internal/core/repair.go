package core

import (
	"cmp"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// equaliseStep is what is compared, and at most copied, at a time, in bytes.
const RepairStep = 1 << 20

// mend is a repair: it makes the replicas of a range equal, in an op that holds the range
// exclusively.
type mend struct {
	off, length int64
	joiner      *Copy   // not nil: the only target, a replica that resyncs
	life        uint64  // of the joiner
	old         *Copy   // preferred source: it has the content from before a failed write
	stale       []*Copy // never a source: they failed a write that the others did
	evening     bool    // part of the reconciliation
	optional    bool    // it only rewrites bad sectors, so it does not wait for space
	overtook    bool    // an op behind it may have left the replicas different
	err         error   // the answer to its request, if it has one
	moved       int64   // bytes

	// For the op's present window.
	from     *Copy   // preferred source; nil: the authority
	bad      []*Copy // not usable as a source
	reversed bool    // from is a target that had no room

	// For the Equalise actions that are under way.
	waits []*Copy // targets that have not answered
	again bool    // one failed
	full  *Copy   // an in-sync target that had no room
}

// whole is the repair's range in whole blocks, which the lock's grain covers.
func (m *mend) whole() window {
	const grain = block.LockGrain
	return wholeRange(m.off/grain*grain, (m.off+m.length+grain-1)/grain*grain)
}

// next forgets what was learnt about the previous window, if the window has changed.
func (m *mend) next(changed bool) bool {
	if changed {
		m.from, m.bad, m.reversed = m.old, slices.Clone(m.stale), false
	}
	return changed
}

// startMend gives a repair its place in the lock.
func (c *Core) startMend(m *mend) {
	op := c.takeOp()
	op.mend, op.window = m, m.whole()
	if c.locks.acquire(op, m.off, m.length, true) {
		c.move(op, opReady)
	} else {
		c.move(op, opQueued)
	}
}

// mendPartial turns a mutation that only some replicas may have done into a repair, which keeps its
// place in the lock. A client that is gone is answered at once.
func (c *Core) mendPartial(op *Op, err error) {
	op.partial = false
	m := &mend{off: op.Req.Offset, length: op.Req.Length, old: op.old, stale: op.bad, err: err}
	m.next(true)
	if op.conn.state == connClosed {
		c.answer(op, err)
	}
	c.move(op, opReady)
	op.mend, op.window = m, m.whole()
}

// examineMend starts the repair of a window, or finds that a replica it needs is not live.
func (c *Core) examineMend(op *Op) {
	m := op.mend
	work, obstacle := c.planMend(op)
	switch obstacle {
	case replicaMissing:
		c.move(op, opBlocked)
		return
	case noReadableSource:
		if len(m.bad) > len(m.stale) && m.next(op.window.shrink()) {
			return // still ready
		}
		c.torn = true
		if m.err == nil {
			m.err = errUnreadable
		}
		if m.joiner != nil { // no content may be invented for a block that no member can read
			c.lose(m.joiner, errNoSource)
			work = nil
		}
	}
	if len(work) == 0 {
		c.windowMended(op)
		return
	}
	c.sequence++
	op.first = c.sequence
	c.mutating++
	m.waits, m.again, m.full = m.waits[:0], false, nil
	c.begin(op)
	c.move(op, opMending)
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

// planMend lists the comparisons that repair an op's window.
func (c *Core) planMend(op *Op) (work []Equalise, found obstacle) {
	m := op.mend
	if m.joiner != nil && m.joiner.life != m.life {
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
		if !slices.Contains(targets, from) || !from.tells(c.geometry, off, stop) || slices.Contains(m.bad, from) {
			from = c.authority(set, off, stop, m.bad)
		}
		if from == nil {
			if !slices.ContainsFunc(m.bad, func(cp *Copy) bool { return slices.Contains(set.copies, cp) }) {
				return nil, replicaMissing
			}
			found = noReadableSource
			continue
		}
		all := m.joiner != nil && m.joiner.host != nil && c.mayDiffer(m, set, off, stop)
		for _, cp := range targets {
			if cp != from {
				work = append(work, Equalise{Op: op, Offset: off, Length: stop - off, From: from, To: cp, All: all})
			}
		}
	}
	return work, found
}

// writeLost reports whether all replicas that did the repair's write have been marked out since.
func (m *mend) writeLost(set *copySet) bool {
	return len(m.stale) > 0 && !slices.ContainsFunc(set.copies, func(cp *Copy) bool {
		return cp.isMember() && !slices.Contains(m.stale, cp)
	})
}

// targets are the replicas of a stretch that a repair makes equal to its source, which may be among
// them. ok is false if the repair has to wait for one.
func (c *Core) targets(op *Op, set *copySet, off, end int64) (list []*Copy, ok bool) {
	if j := op.mend.joiner; j != nil {
		if slices.Contains(set.copies, j) {
			list = []*Copy{j}
		}
		return list, true
	}
	if !c.several(set) && !slices.ContainsFunc(set.copies, func(cp *Copy) bool { return cp.state == copyJoining }) {
		return nil, true
	}
	for _, cp := range set.copies {
		switch {
		case cp.takes(c.geometry, off, end):
			list = append(list, cp)
		case op.skips(cp):
			if cp.state != copyLive { // else it has lost the extent, and has to resync
				cp.even = 0 // it is reconciled when it returns
			}
		case cp.obeyed():
			return nil, false
		}
	}
	if len(list) < 2 {
		return nil, true
	}
	return list, true
}

// windowMended goes on to a repair's next window, or to its end.
func (c *Core) windowMended(op *Op) {
	m := op.mend
	if m.next(op.window.advance()) {
		c.move(op, opReady)
		return
	}
	m.next(op.window != m.whole())
	op.window = m.whole() // if a sync fails, all of it is compared again
	c.keep(op)
}

// several reports whether more than one copy of a set counts.
func (c *Core) several(set *copySet) bool {
	n := 0
	for _, cp := range set.copies {
		if cp.obeyed() {
			n++
		}
	}
	return n > 1
}

// authority is the member whose content the others get. Of those that can be read it is the one
// that clients may have read from: reconciled first, or else in service most recently.
func (c *Core) authority(set *copySet, off, end int64, but []*Copy) *Copy {
	var best *Copy
	for _, cp := range set.copies {
		if !cp.tells(c.geometry, off, end) || slices.Contains(but, cp) {
			continue
		}
		if best == nil {
			best = cp
		} else if order := cp.seniority(best); order > 0 || order == 0 && cp.near && !best.near {
			best = cp
		}
	}
	return best
}

// seniority is positive if clients may have read content from cp that o lacks, and negative in the
// opposite case.
func (cp *Copy) seniority(o *Copy) int {
	return cmp.Or(cmp.Compare(o.even, cp.even), cmp.Compare(cp.lastServed, o.lastServed))
}

// Equalised answers Equalise. of is the copy that err comes from.
func (c *Core) Equalised(a Equalise, moved int64, of *Copy, err error) {
	op, m := a.Op, a.Op.mend
	a.From.busy--
	a.To.busy--
	i := slices.Index(m.waits, a.To)
	m.waits = slices.Delete(m.waits, i, i+1)
	m.moved += moved
	c.copied += moved
	switch {
	case err == nil:
	case c.over != nil:
		c.torn = true
	case of == a.From && (errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrCorrupt)):
		m.bad, m.again = append(m.bad, of), true
	case errors.Is(err, block.ErrNoSpace) && of == a.To && reversible(a):
		m.from, m.reversed, m.again = of, true, true
	case errors.Is(err, block.ErrNoSpace) && of.obeyed(): // a full replica is not marked out
		m.again, m.full = true, of
	default:
		c.answerLost(of, err)
		m.again = true
	}
	if len(m.waits) > 0 {
		return
	}
	c.mutating--
	c.begun[op.epoch%2]--
	switch {
	case c.over != nil:
		c.mended(op)
	case !m.again:
		c.windowMended(op)
	case m.full == nil, m.next(op.window.shrink()): // each full replica may lack other blocks
		c.move(op, opReady)
	case m.optional:
		c.windowMended(op)
	case op.Req == nil && op.window != m.whole():
		c.splitOff(op)
		c.windowMended(op)
	default:
		c.spaceShort(m.full.Disk)
		c.move(op, opSpace)
	}
}

// splitOff leaves a block that has to wait for space to a repair of its own, so that the rest of
// the range can be released. The new repair goes ahead of the requests that wait for the block.
func (c *Core) splitOff(op *Op) {
	m, w := op.mend, op.window
	part := &mend{off: w.off, length: w.end - w.off, old: m.old, stale: m.stale, evening: m.evening}
	part.next(true)
	if part.evening {
		c.evening.running++
	}
	c.startMend(part)
	c.overtake()
}

// reversible reports whether a target that has no room may be the source instead. No client was
// told of the content that it lacks, or read it, so the other replicas can take the old one back.
func reversible(a Equalise) bool {
	m := a.Op.mend
	return m.joiner == nil && !m.reversed && (m.from == nil || a.Op.window.blocks() == 1) &&
		a.To.isMember() && a.To.even == a.From.even
}

// keep ends a mend once no power cut can undo it, if its request wants that or the volume is write-through: a reader could not be told of that.
func (c *Core) keep(op *Op) {
	m := op.mend
	if !c.info.WriteThrough && !op.durable || m.joiner != nil { // a joiner is synced before it counts
		c.mended(op)
		return
	}
	c.move(op, opSyncing)
	op.pending = 0
	for off, end := m.off, m.off+m.length; off < end; {
		set, stop := c.stretch(off, end)
		if set >= firstSet {
			for _, cp := range c.runs.set(set).copies {
				switch {
				case !cp.obeyed(), !cp.syncable() && op.skips(cp):
				case !cp.syncable():
					c.move(op, opBlocked)
					return
				default:
					cp.syncFor(op)
				}
			}
		}
		off = stop
	}
	if op.pending == 0 {
		c.mended(op)
	}
}

// mended ends a mend, and the request whose traces it removed.
func (c *Core) mended(op *Op) {
	m := op.mend
	if op.Req != nil {
		c.answer(op, m.err)
	}
	c.drop(op)
	switch {
	case m.evening:
		c.evening.running--
	case m.joiner != nil && m.joiner.life == m.life:
		m.joiner.join.compared(m.moved)
	}
}
