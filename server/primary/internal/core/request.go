package core

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// Submit takes a request of an open connection; the Answer came first.
func (c *Core) Submit(cn *Conn, r *block.Request) {
	if len(c.evening.regions) > 0 && cn.state == connOpen && r.Op != block.OpFlush {
		c.evenFirst(r.Offset, r.Length)
	}
	op := c.newOp(cn, r)
	switch {
	case cn.state != connOpen:
		c.finish(op, c.refusal())
	case r.Offset < 0 || r.Length < 0 || r.Offset > c.info.Size-r.Length: // the stream should have refused it
		c.finish(op, block.ErrInvalid)
	case cn.readOnly && r.Op.Mutates():
		c.finish(op, block.ErrReadOnly)
	case r.Op == block.OpFlush:
		c.move(op, opReady)
	case r.Op == block.OpCache || r.Length == 0:
		c.finish(op, nil)
	case c.locks.acquire(op, r.Offset, r.Length, r.Op.Mutates()):
		c.move(op, opReady)
	default:
		c.move(op, opQueued)
	}
}

// examine decides what an op that holds its range waits for, or starts it.
func (c *Core) examine(op *Op) {
	if op.Req.Op == block.OpFlush {
		c.flush(op)
		return
	}
	r := op.Req
	op.IOs = op.IOs[:0]
	births := r.Op == block.OpWrite || r.Op == block.OpZero && r.NoHole
	needBirth, blocked, unreadable := false, false, false
	for off, end := op.window.off, op.window.end; off < end; {
		set, stop := c.stretch(off, end)
		switch {
		case set >= firstSet:
			if !c.plan(op, c.runs.set(set), off, stop) {
				blocked = true
				unreadable = unreadable || c.hopeless(op, c.runs.set(set))
			}
		case births:
			c.wantBirths(off, stop)
			needBirth = true
		case c.mayBeBorn(set):
			needBirth = true
		case !c.alone():
			blocked = true
		case r.Op == block.OpRead:
			op.IOs = append(op.IOs, IO{IO: block.IO{Op: block.OpRead, Offset: off, Length: stop - off}, op: op})
		}
		off = stop
	}
	switch {
	case unreadable && c.divisible(op):
		op.window.shrink()
		op.bad = nil
		c.examine(op)
	case unreadable:
		c.finish(op, errUnreadable)
	case needBirth:
		c.move(op, opBirth)
	case blocked:
		c.move(op, opBlocked)
	case len(op.IOs) == 0: // a trim of what was never written
		c.finish(op, nil)
	default:
		c.start(op)
	}
}

// hopeless reports whether an op's window was unreadable on every replica that is worth waiting
// for. A stranded member is worth that only if the window cannot be divided.
func (c *Core) hopeless(op *Op, set *copySet) bool {
	return len(op.bad) > 0 && !slices.ContainsFunc(set.copies, func(cp *Copy) bool {
		return cp.obeyed() && !slices.Contains(op.bad, cp) && !(cp.stranded() && c.divisible(op))
	})
}

// stretch is the set of the run at off and how far, up to end, the runs have the same.
func (c *Core) stretch(off, end int64) (setIndex, int64) {
	run := block.RunIndex(off >> c.runShift)
	set := c.runs.at(run)
	stop := int64(run+1) << c.runShift
	for stop < end && c.runs.at(run+1) == set {
		run++
		stop += 1 << c.runShift
	}
	return set, min(stop, end)
}

// plan adds an op's stretch to its IOs, or reports that it is blocked: a
// mutation needs all members that are in, a read the nearest of them.
func (c *Core) plan(op *Op, set *copySet, off, end int64) bool {
	if !op.Req.Op.Mutates() {
		cp := c.source(set, off, end, op.bad)
		if cp == nil || !c.mayRead(op, set) {
			return false
		}
		op.add(cp, off, end)
		return true
	}
	found := false
	for _, cp := range set.copies {
		switch {
		case cp.takes(c.geometry, off, end):
			op.add(cp, off, end)
			found = found || cp.obeyed()
		case cp.obeyed():
			return false
		}
	}
	return found
}

func (op *Op) add(cp *Copy, off, end int64) {
	r := op.Req
	io := IO{IO: block.IO{Op: r.Op, NoHole: r.NoHole, Offset: off, Length: end - off}, Copy: cp, op: op}
	if r.Op == block.OpWrite {
		io.Data = r.Data[off-r.Offset : end-r.Offset]
	}
	op.IOs = append(op.IOs, io)
}

// source is the copy to read [off, off+length) from, but for those given; nil: there is none now.
func (c *Core) source(set *copySet, off, end int64, but []*Copy) *Copy {
	if !c.evening.over() { // what is read must be what the others get
		return c.authority(set, off, end, but)
	}
	var far *Copy
	for _, cp := range set.copies {
		switch {
		case !cp.tells(c.geometry, off, end) || slices.Contains(but, cp):
		case cp.near:
			return cp
		case far == nil:
			far = cp
		}
	}
	return far
}

// start numbers an op's IOs, one sequence number per stretch, and hands it out.
func (c *Core) start(op *Op) {
	mutates, far := op.Req.Op.Mutates(), false
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Generation, io.Err, io.answered = c.generation, nil, false
		if mutates {
			if i == 0 || io.Offset != op.IOs[i-1].Offset {
				c.sequence++
			}
			io.Sequence = c.sequence
		}
		if cp := io.Copy; cp != nil {
			io.Member, io.life, io.far = cp.Member, cp.life, !cp.near
			far = far || io.far
			cp.busy++
		}
	}
	op.pending, op.Err, op.Undone = len(op.IOs), nil, false
	op.first, op.ticks, op.listed = op.IOs[0].Sequence, 0, mutates || far
	op.conn.running++
	if mutates {
		c.mutating++
	}
	c.begin(op)
	c.move(op, opRunning)
	c.out.Start = append(c.out.Start, op)
}

// Finished reports one IO, with its Err set.
func (c *Core) Finished(io *IO) {
	op := io.op
	io.answered = true
	if cp := io.Copy; cp != nil {
		cp.busy--
	}
	if op.pending--; op.pending == 0 {
		c.returned(op)
	}
}

// returned decides what becomes of an op when all its IOs are answered.
func (c *Core) returned(op *Op) {
	cn := op.conn
	c.begun[op.epoch%2]--
	cn.running--
	if op.Req.Op.Mutates() {
		c.mutating--
	}
	o := c.judge(op)
	if op.Undone && o.outcome == outcomeOK { // for a copy that need not have it
		o.outcome = outcomeAgain
	}
	if op.Req.Op.Mutates() && !op.Undone { // else it is as partial as it was
		op.partial, op.old = (o.outcome != outcomeOK || len(op.bad) > 0) && op.Err == nil && len(op.IOs) > 1, nil
		if o.outcome == outcomeNoSpace {
			op.old = o.copy
		}
		if o.outcome > outcomeFailed { // it may be done anew
			op.bad = nil
		}
		op.loose = c.info.WriteThrough && op.Err == nil
	}
	switch {
	case c.over != nil || cn.state == connClosed && o.outcome != outcomeOK:
		c.finish(op, ErrConnClosed)
	case o.outcome == outcomeAgain:
		c.move(op, opReady) // it will find itself blocked
	case o.outcome == outcomeNoSpace && c.info.WaitWhenFull:
		c.spaceShort(o.copy.Disk)
		c.move(op, opSpace)
	case o.outcome != outcomeOK:
		c.finish(op, o.err)
	case op.durable && cn.state == connClosed:
		c.finish(op, ErrConnClosed)
	case op.durable && !op.partial:
		c.awaitSyncs(op)
	case op.window.advance():
		op.bad = nil
		c.move(op, opReady)
	default:
		c.finish(op, nil)
	}
	c.drained(cn)
}

// finish answers an op, whatever state it is in but running. What only some copies
// may have done, or have not synced, is made one and durable before the range is let go.
func (c *Core) finish(op *Op, err error) {
	switch {
	case op.mend != nil: // goes on by itself
		c.answer(op, err)
	case (op.partial || op.loose) && c.over == nil:
		c.mendPartial(op, err)
	default:
		c.torn = c.torn || op.partial
		c.answer(op, err)
		c.drop(op)
	}
}

// answer hands an op's request back.
func (c *Core) answer(op *Op, err error) {
	r, cn := op.Req, op.conn
	if r.Op != block.OpWrite {
		c.timed--
	}
	if op.prevConn == nil {
		cn.firstOp = op.nextConn
	} else {
		op.prevConn.nextConn = op.nextConn
	}
	if op.nextConn == nil {
		cn.lastOp = op.prevConn
	} else {
		op.nextConn.prevConn = op.prevConn
	}
	op.nextConn, op.prevConn = nil, nil

	r.Err = err
	c.requests++
	c.out.Done = append(c.out.Done, r)
	op.Req, op.conn = nil, nil
}

// drop lets an op's range go, and the op itself.
func (c *Core) drop(op *Op) {
	c.move(op, opFree)
	c.count[opFree]--
	if op.lock.held {
		c.release(op)
	}
	clear(op.IOs[:cap(op.IOs)]) // let go of members and payloads
	if cap(op.IOs) > maxKeptIOs {
		op.IOs = op.one[:0]
	}
	op.mend, op.old, op.bad, op.partial, op.loose, op.durable = nil, nil, nil, false, false, false
	op.next, c.free = c.free, op
}

func (c *Core) release(op *Op) {
	c.granted = c.locks.release(op, c.granted[:0])
	for _, g := range c.granted {
		if g.state == opQueued {
			c.move(g, opReady)
		}
	}
}
