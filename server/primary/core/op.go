package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Op is one request or repair inside a core. While it runs, from Take to the last Finished, the
// driver may read Req and IOs and write IO.Err, IO.Data and Err without its lock. All other fields
// belong to the core.
type Op struct {
	Req *block.Request
	// IOs may run concurrently and in any order; the driver reports each with Finished. An IO
	// without a Replica reads as zeros. A read that meets bad sectors is started several times, once
	// for each part, so Req.Data must be kept in between.
	IOs []IO
	// Err is set before the first Finished if no part of the request was executed.
	Err error
	// Undone is set before the first Finished if no replica was written because one had no space.
	Undone bool

	conn      *Conn
	lock      lockEntry
	state     opState
	pending   int // outstanding IOs while running, outstanding syncs while syncing
	durable   bool
	partial   bool       // a mutation that may have reached only some replicas
	unsynced  bool       // a write-through mutation that may be written but not synced
	old       *Replica   // if partial, a replica that still has the old content, or nil
	window    window     // the part of the range to do next; a mutation is always done whole
	bad       []*Replica // replicas that could not read the window
	checkDue  bool       // it failed on all replicas; examine will call checkAndRetry
	checked   bool       // checkAndRetry has been called for it
	postponed bool       // it has waited for a FLUSH
	arrival   arrival
	layout    uint64         // the last committed change of the layout when the request arrived
	first     block.Sequence // sequence number of the first IO
	epoch     uint64         // the migration epoch in which it started
	repair    *repair        // set for a repair; Req is nil if it has no request to answer
	one       [1]IO          // backing array for IOs, enough for most requests

	submitted  time.Duration // when the request arrived, or earlier
	resends    bool          // its client has a request timeout
	charged    bool          // it has passed the rate limits
	kind       queueKind
	admitted   bool          // it has waited for its turn in the queue of its kind
	weight     int64         // what it counts for in that queue while it is in flight
	unbuffered bool          // a running read that waits for memory
	restarts   bool          // such a read has its memory, which later reads may wait for
	startTime  time.Duration // of a large request that measures the window, or unknown
	startTick  int

	age   age   // see waiting.go
	delay delay // see pause.go

	refusal   *refusal      // of the disk or placement that last had no room for it, or nil
	refusedAt time.Duration // when it was first refused

	next, prev         *Op // links in its state's list, or in the free list
	nextConn, prevConn *Op // links in its connection's list
}

// IO is one contiguous part of a request on one replica.
type IO struct {
	block.IO // a read has Offset and Length; Data is set by the driver
	Replica  *Replica
	Handle   replicaio.Replica
	Err      error // the outcome
	// EarlySync is set on a write that a sync of the replica is to follow. The driver may perform
	// that sync unasked and report it with Synced; it then sets Chained before Finished.
	EarlySync, Chained bool

	op       *Op
	life     uint64 // Replica.life when the IO was sent
	remote   bool   // the replica is on another server
	answered bool
}

// owner returns the replica responsible for an IO, and that replica's life when the IO was sent.
// For a guest whose migration has since been committed, this is its host.
func (io *IO) owner() (rep *Replica, life uint64) {
	if rep = io.Replica; rep != nil && rep.host != nil && rep.migration.adopted == io.life {
		return rep.host, rep.migration.hostLife
	}
	return rep, io.life
}

// Request returns the op that the IO belongs to.
func (io *IO) Request() *Op { return io.op }

// Remote reports whether the IO goes to a replica on another server.
func (io *IO) Remote() bool { return io.remote }

// Conn returns the connection that submitted a running op.
func (op *Op) Conn() *Conn { return op.conn }

type opState uint8

const (
	opFree       opState = iota
	opRestoring          // waits outside the range lock, for data of a live restore
	opQueued             // waits in the range lock
	opReady              // to be examined by the next Take
	opBlocked            // waits for a replica, a lease, a layout record, a FLUSH or the end of a pause
	opAllocating         // waits for the allocation of an extent group
	opSpace              // waits for space on a replica
	opThrottled          // waits for the volume's rate limits
	opYielding           // waits until fewer requests of its kind are in flight
	opRunning            // in flight
	opSyncing            // written, waits for syncs
	opRepairing          // a repair is in flight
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

// maxKeptIOs bounds the capacity of IOs that a free Op keeps.
const maxKeptIOs = 16

// takeOp returns an unused Op.
func (c *Core) takeOp() *Op {
	op := c.free
	if op == nil {
		op = new(Op)
		op.IOs = op.one[:0]
	} else {
		c.free = op.next
		op.next = nil
	}
	c.count[opFree]++ // balances the decrement in setState
	return op
}

func (c *Core) newOp(cn *Conn, r *block.Request) *Op {
	op := c.takeOp()
	op.Req, op.conn, op.window = r, cn, wholeRange(r.Offset, r.Offset+r.Length)
	op.arrival, op.layout = c.arrival(), c.layouts.committed
	op.submitted, op.resends, op.charged, op.admitted = c.clock.latest, cn.Number > 0 && !cn.Patient, false, false
	if op.kind = kindOf(r); op.kind.large() {
		c.queues.timing++
	}
	op.age, op.delay, op.unbuffered, op.restarts, op.postponed = age{}, delay{}, false, false, false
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

// setState changes an op's state and moves it to that state's list.
func (c *Core) setState(op *Op, to opState) {
	if l := c.list(op); l != nil {
		l.remove(op)
	}
	if op.state == opSyncing && op.pending > 0 {
		c.unsync(op)
	}
	c.flushes.leave(c, op)
	// A large write to the page cache occupies the disk during its sync.
	if op.weight > 0 && (to != opSyncing || !op.kind.large()) {
		c.queues.leave(op)
	}
	if to == opBlocked { // or all that were blocked would start together
		op.admitted = false
	}
	c.count[op.state]--
	c.count[to]++
	op.state = to
	if l := c.list(op); l != nil {
		if to.held() {
			l.insert(op)
		} else {
			l.push(op)
		}
		c.reorder = c.reorder || to == opQueued || to.parked()
	}
}

// list returns the list that holds an op, or nil.
func (c *Core) list(op *Op) *opList {
	switch op.state {
	case opRestoring, opReady, opBlocked, opAllocating, opSpace, opRunning, opRepairing:
		return &c.lists[op.state]
	case opThrottled:
		return c.throttle.waiting.of(op)
	case opYielding:
		return &c.queues.of[op.kind].waiting
	case opQueued:
		if op.repair != nil {
			return &c.lists[opQueued]
		}
	}
	return nil
}

// window is the part of a range that a read or a repair works on next. It is the whole range until
// that fails in a way that may be local to some blocks. Then it halves with each failure and
// doubles with each success, so the cost depends on the damage and not on the length of the range.
type window struct {
	off, end int64
	limit    int64 // the end of the whole range
}

func wholeRange(off, end int64) window { return window{off: off, end: end, limit: end} }

// blocks is how many blocks the window touches.
func (w *window) blocks() int64 { return (w.end-1)/block.LockGrain - w.off/block.LockGrain + 1 }

// shrink keeps the first half of the window. It reports false for a single block.
func (w *window) shrink() bool {
	if w.blocks() < 2 {
		return false
	}
	w.end = (w.off/block.LockGrain + w.blocks()/2) * block.LockGrain
	return true
}

// advance moves past the window. It reports false at the end of the range.
func (w *window) advance() bool {
	if w.end == w.limit {
		return false
	}
	w.off, w.end = w.end, min(w.limit, w.end+2*w.blocks()*block.LockGrain)
	return true
}
