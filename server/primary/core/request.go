package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Submit accepts a request from a connection that has received its Answer.
func (c *Core) Submit(cn *Conn, r *block.Request) {
	if cn.accepts() && r.Op.Mutates() {
		c.sessions.orderWriter(c, cn)
	}
	op := c.newOp(cn, r)
	c.flushes.note(c, op)
	switch {
	case !cn.accepts():
		c.finish(op, c.refusal(cn))
	case r.Offset < 0 || r.Length < 0 || r.Offset > c.info.Size-r.Length:
		// The stream should have refused it.
		c.finish(op, block.ErrInvalid)
	case cn.readOnly && r.Op.Mutates():
		c.finish(op, block.ErrReadOnly)
	case r.Op == block.OpFlush:
		c.setState(op, opReady)
	case r.Length == 0:
		c.finish(op, nil)
	case c.Restoring() && c.restore.delays(c, op):
		c.setState(op, opRestoring)
		c.restore.due = true
	default:
		c.lock(op)
	}
}

// lock enqueues a request in the range lock, behind the reconciliation of its range.
func (c *Core) lock(op *Op) {
	r := op.Req
	if len(c.reconciliation.regions) > 0 {
		c.reconciliation.repairFirst(c, r.Offset, r.Length)
	}
	if c.locks.acquire(op, r.Offset, r.Length, r.Op.Mutates()) {
		c.setState(op, opReady)
	} else {
		c.setState(op, opQueued)
	}
}

// examine starts an op that holds its range lock, or decides what it must wait for.
func (c *Core) examine(op *Op) {
	if op.Req.Op == block.OpFlush {
		c.flush(op)
		return
	}
	if op.checkDue {
		c.checkAndRetry(op)
		return
	}
	r := op.Req
	op.IOs = op.IOs[:0]
	allocates := r.Op == block.OpWrite || r.Op == block.OpZero && r.NoHole
	needAllocation, blocked, unreadable := false, false, false
	for off, end := op.window.off, op.window.end; off < end; {
		set, stop := c.groups.stretch(off, end)
		switch {
		case set >= firstSet:
			if !c.plan(op, c.groups.set(set), off, stop) {
				blocked = true
				unreadable = unreadable || c.unreadableEverywhere(op, c.groups.set(set))
			}
		case allocates:
			c.allocation.want(c, off, stop)
			needAllocation = true
		case c.allocation.mayBeAllocated(set):
			needAllocation = true
		case !c.leases.solePrimary(c, op.arrival):
			blocked = true
		case r.Op == block.OpRead:
			op.IOs = append(op.IOs, IO{IO: block.IO{Op: block.OpRead, Offset: off, Length: stop - off}, op: op})
		}
		off = stop
	}
	switch {
	case unreadable && c.mayCheckAndRetry(op):
		c.checkAndRetry(op)
	case unreadable && c.divisible(op):
		op.window.shrink()
		op.bad = nil
		c.examine(op)
	case unreadable:
		c.finish(op, errUnreadable)
	case needAllocation:
		c.setState(op, opAllocating)
	case blocked:
		c.setState(op, opBlocked)
	case len(op.IOs) == 0: // a trim of an unallocated range
		c.finish(op, nil)
	case r.Op.Mutates() && !c.layouts.covers(c, op), c.flushes.postpones(c, op):
		c.setState(op, opBlocked)
	case !c.throttle.admits(c, op):
		c.setState(op, opThrottled)
	case !c.queues.admits(c, op):
		c.setState(op, opYielding)
	default:
		c.start(op)
	}
}

// unreadableEverywhere reports whether an op's window was unreadable on every replica that is worth
// waiting for. A stranded replica is worth it only if the window cannot be divided.
func (c *Core) unreadableEverywhere(op *Op, set *replicaSet) bool {
	return len(op.bad) > 0 && !slices.ContainsFunc(set.replicas, func(rep *Replica) bool {
		return rep.required() && !slices.Contains(op.bad, rep) && !(rep.stranded() && c.divisible(op))
	})
}

// plan appends the IOs for one stretch to an op, or returns false if the op is blocked. A mutation
// needs all in-sync replicas; a read needs one.
func (c *Core) plan(op *Op, set *replicaSet, off, end int64) bool {
	if !op.Req.Op.Mutates() {
		rep := c.readSource(set, off, end, op.bad)
		if rep == nil || !c.leases.mayRead(c, op, set) || set.awaitsReconciliation() {
			return false
		}
		op.add(rep, off, end)
		return true
	}
	found := false
	for _, rep := range set.replicas {
		switch {
		case op.Req.Op == block.OpWrite && c.copiesLater(rep, off, end):
		case rep.writable(c.geometry, off, end):
			op.add(rep, off, end)
			found = found || rep.required()
		case rep.required():
			return false
		case op.Req.Op != block.OpWrite && !op.Req.NoHole:
			rep.room.trimmed = true
		}
	}
	return found
}

func (op *Op) add(rep *Replica, off, end int64) {
	r := op.Req
	io := IO{IO: block.IO{Op: r.Op, NoHole: r.NoHole, Offset: off, Length: end - off}, Replica: rep, op: op}
	if r.Op == block.OpWrite {
		io.Data = r.Data[off-r.Offset : end-r.Offset]
	}
	op.IOs = append(op.IOs, io)
}

// readSource returns the replica to read [off, end) from, preferring a local one and excluding
// those in but. It returns nil if none is available.
func (c *Core) readSource(set *replicaSet, off, end int64, but []*Replica) *Replica {
	if !c.reconciliation.finished() { // read the content that the other replicas will receive
		return c.repairSource(set, off, end, but)
	}
	var remote *Replica
	for _, rep := range set.replicas {
		switch {
		case !rep.readable(c.geometry, off, end) || slices.Contains(but, rep):
		case rep.local:
			return rep
		case remote == nil:
			remote = rep
		}
	}
	return remote
}

// start assigns one sequence number per stretch and hands the op to the driver.
func (c *Core) start(op *Op) {
	mutates, early := op.Req.Op.Mutates(), c.flushes.syncsEarly(c, op)
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Generation, io.Err, io.answered = c.generation, nil, false
		if mutates {
			if i == 0 || io.Offset != op.IOs[i-1].Offset {
				c.sequence++
			}
			io.Sequence = c.sequence
		}
		if rep := io.Replica; rep != nil {
			io.Handle, io.life, io.remote = rep.Handle, rep.life, !rep.local
			rep.busy++
		}
		if early {
			c.startEarlySync(io)
		}
	}
	op.pending, op.Err, op.Undone = len(op.IOs), nil, false
	op.first, op.startTick = op.IOs[0].Sequence, c.ticks
	op.conn.running++
	if mutates {
		c.mutating++
	}
	c.epochs.enter(op)
	c.setState(op, opRunning)
	c.queues.enter(op, c.clock.exact)
	c.out.Start = append(c.out.Start, op)
}

// Finished reports the completion of one IO, whose Err is set.
func (c *Core) Finished(io *IO) {
	op := io.op
	io.answered = true
	if rep := io.Replica; rep != nil {
		rep.busy--
		if io.Err == nil && op.Err == nil && !op.Undone {
			c.noteAnswer(io)
			if op.pending == 1 && op.weight > 0 && !op.kind.large() {
				c.queues.adjustDepth(op.kind, c.ticks-op.startTick)
			}
		}
	}
	c.continueEarlySync(io)
	if op.pending--; op.pending == 0 {
		c.returned(op)
	}
}

// returned decides an op's next state after all its IOs have completed.
func (c *Core) returned(op *Op) {
	cn := op.conn
	c.epochs.begun[op.epoch%2]--
	cn.running--
	if op.Req.Op.Mutates() {
		c.mutating--
		c.stamps.written = true
		c.expiry.writes.note(op.window, c.info.Size, len(c.replicas))
		c.noteMissed(op.window)
	}
	o := c.evaluate(op)
	if op.Undone && o.outcome == outcomeOK { // the replica that refused is not required
		o.outcome = outcomeAgain
	}
	if o.outcome == outcomeOK && op.Req.Op.Mutates() && !c.layouts.covers(c, op) { // the layout changed meanwhile
		o.outcome = outcomeAgain
	}
	if op.Req.Op.Mutates() && !op.Undone { // otherwise partial keeps its value
		op.partial, op.old = (o.outcome != outcomeOK || len(op.bad) > 0) && op.Err == nil && len(op.IOs) > 1, nil
		if o.outcome == outcomeNoSpace {
			op.old = o.replica
		}
		if o.outcome > outcomeFailed { // it may be retried
			op.bad = nil
		}
		op.durable = op.durable || c.barrier.syncsWrites(c) // the barrier covers writes that were in flight
		op.unsynced = c.barrier.syncsWrites(c) && op.Err == nil
	}
	switch {
	case c.over != nil || cn.state == connClosed && o.outcome != outcomeOK:
		c.finish(op, ErrConnClosed)
	case o.outcome == outcomeAgain:
		c.setState(op, opReady) // examine will block it
	case o.outcome == outcomeNoSpace:
		c.shortage.park(c, op, o.replica.Disk, o.err)
	case o.outcome != outcomeOK:
		c.finish(op, o.err)
	case op.durable && cn.state == connClosed:
		c.finish(op, ErrConnClosed)
	case op.durable && !op.partial:
		c.awaitSyncs(op)
	case op.window.advance():
		op.bad = nil
		c.setState(op, opReady)
	default:
		c.finish(op, nil)
	}
	c.sessions.drained(cn)
}

// finish answers an op in any state except running. A mutation that is partial or unsynced first
// becomes a repair, so that the replicas agree before its range is unlocked.
func (c *Core) finish(op *Op, err error) {
	switch {
	case op.repair != nil: // the repair continues without its request
		c.answer(op, err)
	case (op.partial || op.unsynced) && c.over == nil:
		c.repairPartial(op, err)
	default:
		c.diverged = c.diverged || op.partial
		c.answer(op, err)
		c.drop(op)
	}
}

// answer completes an op's request.
func (c *Core) answer(op *Op, err error) {
	r, cn := op.Req, op.conn
	if r.Op != block.OpWrite {
		c.timed--
	}
	if op.kind.large() {
		c.queues.timing--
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
	if cn == &c.restore.conn {
		c.restore.ended(c, r.Slot.(*piece), err)
	} else {
		c.out.Done = append(c.out.Done, r)
	}
	op.Req, op.conn = nil, nil
}

// drop unlocks an op's range and frees the op.
func (c *Core) drop(op *Op) {
	c.setState(op, opFree)
	c.count[opFree]--
	if op.lock.held {
		c.release(op)
	}
	clear(op.IOs[:cap(op.IOs)]) // drop references to replica handles and payloads
	if cap(op.IOs) > maxKeptIOs {
		op.IOs = op.one[:0]
	}
	op.repair, op.old, op.bad, op.partial, op.unsynced, op.durable = nil, nil, nil, false, false, false
	op.refusal, op.checkDue, op.checked = nil, false, false
	op.next, c.free = c.free, op
}

func (c *Core) release(op *Op) {
	c.granted = c.locks.release(op, c.granted[:0])
	for _, g := range c.granted {
		if g.state == opQueued {
			c.setState(g, opReady)
		}
	}
}
