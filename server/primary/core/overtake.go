package core

// A parked op keeps its range for as long as a disk stays full or unreachable. The resync or
// migration that would end its wait needs that range too, so repairs overtake parked ops. Requests
// never overtake each other. See "Parked requests" in server/primary/DESIGN.md.

// parked reports whether ops of this state wait for something that may take long or never happen.
func (s opState) parked() bool { return s >= opBlocked && s <= opYielding }

// parked counts the parked ops.
func (c *Core) parked() int {
	return c.count[opBlocked] + c.count[opAllocating] + c.count[opSpace] + c.held()
}

// letRepairsOvertake lets repairs overtake if one has been queued, or an op has been parked.
func (c *Core) letRepairsOvertake() {
	if c.reorder && c.lists[opQueued].head != nil && (c.parked() > 0 || c.awaitsMemory()) {
		c.overtake()
	}
	c.reorder = false
}

// awaitsMemory reports whether a started read waits for its buffer, which is like being parked.
func (c *Core) awaitsMemory() bool {
	for op := c.lists[opRunning].head; op != nil; op = op.next {
		if op.unbuffered {
			return true
		}
	}
	return false
}

// overtake puts each queued repair ahead of the ops in its range that are not in flight.
func (c *Core) overtake() {
	var next *Op
	for op := c.lists[opQueued].head; op != nil; op = next {
		next = op.next
		granted := c.locks.promote(op, func(other *Op) bool {
			if other.active() {
				return false
			}
			op.repair.overtook = max(op.repair.overtook, overtookOp)
			if other.differs() {
				op.repair.overtook = overtookPartial
			}
			other.overtaken()
			return true
		})
		if granted {
			c.setState(op, opReady)
		}
	}
}

// active reports whether an op uses its range now. A repair that is about to counts as well, or two
// repairs would overtake each other without end.
func (op *Op) active() bool {
	switch op.state {
	case opRunning, opSyncing, opRepairing:
		return !op.unbuffered
	}
	return op.state == opReady && op.repair != nil && op.lock.blockers == 0
}

// differs reports whether the in-sync replicas may differ in an op's range until it has finished.
func (op *Op) differs() bool {
	return op.partial || op.repair != nil && !op.repair.kind.verifies() && op.repair.kind != kindResync
}

// overtaken turns a repair that was to complete a write back into that write. The repair ahead of
// it may spread the old content, so the write has to be done again before it is acknowledged.
func (op *Op) overtaken() {
	if op.repair != nil && op.Req != nil && op.repair.err == nil {
		op.repair, op.bad, op.partial = nil, nil, true
		op.window = wholeRange(op.Req.Offset, op.Req.Offset+op.Req.Length)
	}
}
