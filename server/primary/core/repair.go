package core

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// RepairStep is the largest number of bytes that a repair compares and copies at a time.
const RepairStep = 1 << 20

// repair makes the replicas of a range identical. It runs in an op that locks the range
// exclusively. repair_plan.go has the constructors.
type repair struct {
	kind        repairKind
	off, length int64
	phase       repairPhase
	overtook    overtaking
	err         error   // the answer to its request, if it has one
	copied      int64   // bytes copied
	survey      *survey // the one with a relation that it is a step of, or nil
	// selected has the blocks that need work, with one set for each block.MaxFill bytes from
	// selectedFrom. It is nil if all do.
	selected     []block.BlockSet
	selectedFrom int64

	// Each of these belongs to one kind.
	old          *Replica          // kindPartial: the preferred source, with the content before the write
	stale        []*Replica        // kindPartial: never sources, because they failed the write
	resyncing    *Replica          // kindResync: the only target
	life         uint64            // kindResync: the target's life
	regions      block.DirtyExtent // kindResync: of the step that it is a piece of
	rest         int64             // kindResync: the bytes of that step that follow
	delays       *resync           // kindSources: the migration that waits for it, or nil
	step         *scrubStep        // kindScrub
	verification *verification     // kindDrop

	// For repairs that precede the deletion of a replica; see drop.go.
	leaving *Replica // that replica
	spared  bool     // it had no room, so it is only a source

	// For the op's present window.
	from     *Replica   // preferred source; if nil, repairSource chooses
	bad      []*Replica // not usable as a source
	reversed bool       // from is a target that had no room

	// For the actions that are under way.
	waits int      // how many have not been answered
	again bool     // one failed
	full  *Replica // an in-sync target that had no room

	turn  block.DiskID // AskTurn.To, if the next attempt has waited for its turn; else zero
	pace  Turn
	began time.Duration // when its turn came
}

// readOnly reports whether the repair has not had to change any data. It then is no mutation.
func (m *repair) readOnly() bool { return m.kind.verifies() && m.phase == phaseOptimistic }

// migrates reports whether the repair is a step of a migration.
func (m *repair) migrates() bool { return m.kind == kindResync && m.resyncing.host != nil }

// obsolete reports whether the repair is a step of a resync or migration that was abandoned.
func (m *repair) obsolete() bool { return m.kind == kindResync && m.resyncing.life != m.life }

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
// its place in the lock. A client that is gone, or that will resend it, is answered at once.
func (c *Core) repairPartial(op *Op, err error) {
	op.partial = false
	m := partialRepair(op, err)
	if op.conn.state == connClosed || op.conn.handedBack && err != nil {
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
		c.diverged = c.diverged || !m.kind.verifies()
		if m.err == nil {
			m.err = errUnreadable
		}
		if m.kind == kindDrop {
			m.verification.mayBeIntact = true
		}
		if m.kind == kindResync { // never invent content for a block that no replica can read
			c.lose(m.resyncing, errNoSource)
			work = nil
		}
	}
	if len(work) == 0 {
		if op.differs() { // a paused replica may have the other content
			c.noteMissed(op.window)
		}
		c.windowRepaired(op)
		return
	}
	if op.first = 0; !m.readOnly() {
		c.sequence++
		op.first = c.sequence
		c.mutating++
	}
	m.waits, m.again, m.full, op.startTick = len(work), false, nil, c.ticks
	m.turn = block.DiskID{} // its turn covers one attempt
	c.epochs.enter(op)
	c.setState(op, opRepairing)
	for _, a := range work {
		switch a := a.(type) {
		case RepairRange:
			a.Sequence = op.first
			c.actOn(a, a.From, a.To)
		case Check:
			a.Sequence = op.first
			c.actOn(a, slices.Concat(a.Sources, a.Targets)...)
		}
	}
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

// RangeRepaired takes the result of RepairRange: the bytes copied, or an error and the replica that
// caused it.
func (c *Core) RangeRepaired(a RepairRange, copied int64, of *Replica, err error) {
	c.actionEnded(a.From, a.To)
	if err == nil {
		a.Op.repair.noteIntact(a.Length, a.From)
	}
	unreadable := of == a.From && IsRangeError(err)
	if m := a.Op.repair; unreadable && a.From.verifies() { // a check tells the good blocks from the bad
		m.phase, m.again, err = phaseThorough, true, nil
	}
	c.repairAnswered(a.Op, a.From, a.To, copied, of, err, unreadable)
}

// repairAnswered takes the result of one of a repair's actions. from and to are its source and
// target, which matter only if the target had no room. of is the replica that caused err, and
// unreadable means that it is a source that could not read the range.
func (c *Core) repairAnswered(op *Op, from, to *Replica, copied int64, of *Replica, err error, unreadable bool) {
	m := op.repair
	m.waits--
	m.copied += copied
	c.copied += copied
	switch {
	case err == nil:
	case c.over != nil:
		c.diverged = true
	case unreadable:
		m.bad, m.again = append(m.bad, of), true
	case errors.Is(err, block.ErrNoSpace) && of == m.leaving && m.kind.verifies() && !m.spared:
		m.spared, m.again = true, true
	case errors.Is(err, block.ErrNoSpace) && of == to && reversible(op, from, to):
		m.from, m.reversed, m.again = of, true, true
	case errors.Is(err, block.ErrNoSpace) && of.required(): // only the planner may have it marked out
		m.again, m.full = true, of
	case errors.Is(err, block.ErrNoSpace) && of == m.resyncing && of.host == nil && of.life == m.life:
		of.resync.noRoom = true
	default:
		c.callFailed(of, err)
		m.again = true
	}
	if m.waits > 0 {
		return
	}
	if op.first != 0 {
		c.mutating--
		c.stamps.written = true
	}
	if op.first != 0 && m.kind != kindResync { // a resync only removes differences
		c.expiry.writes.note(op.window, c.info.Size, len(c.replicas))
		c.noteMissed(op.window)
	}
	c.epochs.begun[op.epoch%2]--
	switch {
	case c.over != nil:
		c.repaired(op)
	case !m.again:
		c.windowRepaired(op)
	case m.full == nil, m.next(op.window.shrink()): // each full replica may lack other blocks
		c.setState(op, opReady)
	case m.kind.optional():
		if m.kind == kindDrop {
			m.verification.full = m.full
		}
		c.windowRepaired(op)
	case op.Req == nil && op.window != m.whole():
		c.splitOff(op)
		c.windowRepaired(op)
	default:
		c.shortage.park(c, op, m.full.Disk, errFull)
	}
}

// splitOff leaves a block that has to wait for space to a repair of its own, so that the rest of
// the range can be released. The new repair goes ahead of the requests that wait for the block.
func (c *Core) splitOff(op *Op) {
	part := splitRepair(op.repair, op.window)
	if part.kind == kindReconcile {
		c.reconciliation.running++
	}
	c.startRepair(part)
	c.overtake()
}

// reversible reports whether a target that has no room may be the source instead. No client was
// told of the content that it lacks, or read it, so the other replicas can take the old one back.
func reversible(op *Op, from, to *Replica) bool {
	m := op.repair
	return m.kind != kindResync && !m.reversed && (m.from == nil || op.window.blocks() == 1) &&
		to.inSync() && to.reconciled == from.reconciled
}

// syncRepair ends a repair, after syncing it if its request is durable or the volume is
// write-through. No cache epoch would tell a reader that a power failure had undone it.
func (c *Core) syncRepair(op *Op) {
	m := op.repair
	if op.Req != nil && m.err == nil && op.Req.Op.Mutates() && !c.layouts.covers(c, op) {
		c.setState(op, opBlocked)
		return
	}
	// A resync has its own final sync.
	if !c.barrier.syncsWrites(c) && !op.durable || m.kind == kindResync || m.readOnly() {
		c.repaired(op)
		return
	}
	c.setState(op, opSyncing)
	op.pending = 0
	for off, end := m.off, m.off+m.length; off < end; {
		set, stop := c.groups.stretch(off, end)
		if set >= firstSet {
			for _, rep := range c.groups.set(set).replicas {
				switch {
				case !rep.required(), !rep.syncable() && op.skips(rep):
				case !rep.syncable():
					c.setState(op, opBlocked)
					return
				default:
					rep.syncFor(op)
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
	case m.kind == kindReconcile:
		c.reconciliation.running--
	case m.kind == kindDrop:
		m.verification.running--
	case m.delays != nil:
		m.delays.running--
	case m.kind == kindScrub && c.over == nil:
		c.scrub.stepEnded(c, m)
	case m.kind == kindResync && !m.obsolete() && c.over == nil:
		c.pieceEnded(m)
	}
}
