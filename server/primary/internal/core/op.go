package core

import "github.com/gabion-storage/gabion/server/block"

// Op is one request in a core's hands. While it runs (from Take to the last
// Finished) Req and IOs may be read without the driver's lock, IO.Err, Data and
// Err written by whoever executes it; all the rest is the core's.
type Op struct {
	Req *block.Request
	// IOs are to be done all at once, in any order, each reported by Finished.
	// A stretch without a Copy reads as zeros. A read that meets bad sectors is started
	// several times, for one part after the other: Req.Data must be kept in between.
	IOs []IO
	// Err is set before the first Finished if nothing of the request was done.
	Err error
	// Undone is set before the first Finished if a copy had no room and so none was written.
	Undone bool

	conn    *Conn
	lock    lockEntry
	state   opState
	pending int // running: IOs not answered; syncing: syncs not answered
	durable bool
	partial bool           // a mutation that some copies may have done and others not
	loose   bool           // a mutation of a write-through volume that a copy may have done and not synced
	old     *Copy          // partial: has the range as it was before; may be nil
	window  window         // the part of the range to do next; a mutation is always done whole
	bad     []*Copy        // could not read the window
	arrival uint64         // how many map reads had begun when the request arrived
	first   block.Sequence // running: of its first IO
	epoch   uint64         // running, mending: in which it began
	ticks   int            // running: how often the clock ticked meanwhile
	listed  bool           // running: in the list of what may be late, or is a mutation
	mend    *mend          // not nil: it makes copies equal; its request may be answered already (Req is nil then)
	one     [1]IO          // room for IOs, as nearly all requests need it

	next, prev         *Op // of the list its state keeps it in; free list
	nextConn, prevConn *Op // of its connection's
}

// IO is one stretch of a request on one copy.
type IO struct {
	block.IO // a read has Offset and Length; Data is set by the driver
	Copy     *Copy
	Member   Member
	Err      error // the outcome

	op       *Op
	life     uint64 // of the copy when it was sent
	far      bool   // the copy is behind a link
	answered bool
}

// bearer is the copy that answers for an IO, and its life when the IO was sent: a guest's host, if the guest's run was moved to it since.
func (io *IO) bearer() (cp *Copy, life uint64) {
	if cp = io.Copy; cp != nil && cp.host != nil && cp.adopted == io.life {
		return cp.host, cp.heir
	}
	return cp, io.life
}

// Request is the request the IO is part of.
func (io *IO) Request() *Op { return io.op }

// Remote reports whether the IO goes to a replica on another server. Its Member is then a Poster.
func (io *IO) Remote() bool { return io.far }

// Conn returns the connection that submitted a running op.
func (op *Op) Conn() *Conn { return op.conn }

type opState uint8

const (
	opFree    opState = iota
	opQueued          // in the range lock, behind another
	opReady           // to be examined by this event
	opBlocked         // a copy it needs is not live
	opBirth           // a run it writes is unborn
	opSpace           // a copy had no room
	opRunning         // in flight
	opSyncing         // done on the copies, waits for syncs
	opMending         // copies are made equal
	opStates
)

// opList is a FIFO of ops through next and prev.
type opList struct{ head, tail *Op }

func (l *opList) push(op *Op) {
	op.prev, op.next = l.tail, nil
	if l.tail == nil {
		l.head = op
	} else {
		l.tail.next = op
	}
	l.tail = op
}

func (l *opList) remove(op *Op) {
	if op.prev == nil {
		l.head = op.next
	} else {
		op.prev.next = op.next
	}
	if op.next == nil {
		l.tail = op.prev
	} else {
		op.next.prev = op.prev
	}
	op.next, op.prev = nil, nil
}

// maxKeptIOs bounds what a free Op keeps of a request over many stretches.
const maxKeptIOs = 16

// takeOp is an unused Op.
func (c *Core) takeOp() *Op {
	op := c.free
	if op == nil {
		op = new(Op)
		op.IOs = op.one[:0]
	} else {
		c.free = op.next
		op.next = nil
	}
	c.count[opFree]++ // so that move can take it from there
	return op
}

func (c *Core) newOp(cn *Conn, r *block.Request) *Op {
	op := c.takeOp()
	op.Req, op.conn, op.window = r, cn, wholeRange(r.Offset, r.Offset+r.Length)
	op.arrival = c.reads.started
	if r.Op != block.OpWrite {
		c.timed++
	}
	op.durable = r.Op.Mutates() && (r.FUA || c.info.WriteThrough)
	op.prevConn, op.nextConn = cn.lastOp, nil
	if cn.lastOp == nil {
		cn.firstOp = op
	} else {
		cn.lastOp.nextConn = op
	}
	cn.lastOp = op
	return op
}

// move changes an op's state and the list that goes with it.
func (c *Core) move(op *Op, to opState) {
	if l := c.list(op); l != nil {
		l.remove(op)
	}
	if op.state == opSyncing && op.pending > 0 {
		c.unsync(op)
	}
	c.count[op.state]--
	c.count[to]++
	op.state = to
	if l := c.list(op); l != nil {
		l.push(op)
		c.reorder = c.reorder || to == opQueued || to.parked()
	}
}

// list is the one that an op stands in, nil if none.
func (c *Core) list(op *Op) *opList {
	switch op.state {
	case opReady, opBlocked, opBirth, opSpace, opMending:
		return &c.lists[op.state]
	case opQueued:
		if op.mend != nil {
			return &c.lists[opQueued]
		}
	case opRunning:
		if op.listed {
			return &c.lists[opRunning]
		}
	}
	return nil
}
