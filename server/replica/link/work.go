package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/server/iosched"
)

// maxCalls bounds the control requests that may block on one connection, and so the cost of a hung
// disk. The disk's scheduler bounds the reads, mutations and syncs.
const maxCalls = 32

// job is a request that a Server is processing.
type job struct {
	request
	link    *conn          // whose replica executes it; on a trunk, another than the one that answers
	io      block.IO       // Op is 0 in a control request; Data is the payload of any request
	buf     *buffer.Buffer // the payload, or a read's data
	landing *landing
	answer  []byte
	err     error
	then    *job // a write's chained sync, unless the replica has it
	next    *job

	payloadMemory, dataMemory budget.Grant
}

// io returns the operation of a request, without its data.
func (r *request) io() block.IO {
	io := block.IO{
		Generation: r.generation, Sequence: block.Sequence(r.number), NoHole: r.flags&flagNoHole != 0,
		Offset: r.offset, Length: r.length,
	}
	switch r.op {
	case opRead:
		io.Op = block.OpRead
	case opWrite:
		io.Op = block.OpWrite
	case opTrim:
		io.Op = block.OpTrim
	case opZero:
		io.Op = block.OpZero
	case opSync, opChainedSync:
		io.Op = block.OpFlush
	}
	return io
}

// jobList is a queue of jobs, linked by next.
type jobList struct{ head, tail *job }

func (l *jobList) push(j *job) {
	if l.tail == nil {
		l.head = j
	} else {
		l.tail.next = j
	}
	l.tail = j
}

func (l *jobList) pop() *job {
	j := l.head
	if l.head = j.next; l.head == nil {
		l.tail = nil
	}
	j.next = nil
	return j
}

// admit returns the job of a request to the replica of a link, with a buffer for its payload.
// Exceeding the window is a protocol error.
func (c *conn) admit(link *conn, r request) (*job, error) {
	c.mu.Lock()
	if c.requests == maxRequests || c.bytes+r.weight() > maxBytes {
		c.mu.Unlock()
		return nil, fmt.Errorf("%w: the client exceeded its flow-control window", block.ErrInvalid)
	}
	c.requests++
	c.bytes += r.weight()
	j := c.srv.jobs.Get().(*job)
	j.link, j.request, j.io, j.landing = link, r, r.io(), c.newLanding(j)
	c.mu.Unlock()
	if r.payload > 0 {
		if err := c.awaitPayload(j); err != nil {
			c.discard(j)
			return nil, err
		}
		j.io.Data = j.buf.Data[:r.payload]
	}
	return j, nil
}

// dispatch starts a job that has its payload. A write waits for its chained sync, so that the replica
// gets them together.
func (c *conn) dispatch(j *job) {
	switch {
	case j.syncFollows():
		c.chained = j
		return
	case j.op == opChainedSync:
		c.chained.then = j
		j, c.chained = c.chained, nil
	case j.op == opSeal && c.sealed:
		j.err = fmt.Errorf("%w: a connection can seal only once; reconnect", block.ErrPrecondition)
	case j.op == opSeal:
		c.sealed = true
	}
	if j.link.ctx.Err() != nil {
		j.err = errLinkGone
	}
	if j.io.Op == 0 || j.err != nil || j.link.faultArmed() || !j.getData((*budget.Share).Try) {
		go c.call(j)
		return
	}
	r := c.requestOf(j)
	if j.then != nil {
		r.Synced, j.then = j.then.landing, nil
	}
	j.link.replica.Start(r, c.batchFor(j.link))
}

// requestOf returns what the replica starts for a read, a mutation or a sync that has its memory.
func (c *conn) requestOf(j *job) iosched.Request {
	if j.op == opRead {
		j.buf = c.srv.pools.Get(int(j.length))
		j.answer = j.buf.Data[:j.length]
		j.io.Data = j.answer
	}
	return iosched.Request{Context: j.link.ctx, IO: &j.io, Done: j.landing}
}

// faultArmed reports whether requests must go through call, which has the fault point.
func (c *conn) faultArmed() bool { return c.srv.cfg.Fault.Armed(faultpoint.LinkRequest, c.volume) }

// call is the goroutine of a job that the reader cannot start: a control request, or one that must
// wait for memory or at the fault point.
func (c *conn) call(j *job) {
	link, done := j.link, j.landing
	err := j.err
	if err == nil {
		err = c.srv.cfg.Fault.Hit(faultpoint.LinkRequest, link.volume)
	}
	switch {
	case err != nil:
	case j.io.Op == 0:
		j.answer, err = link.awaitControl(j)
	case j.getData((*budget.Share).Take):
		link.replica.Start(c.requestOf(j), nil)
		return
	default:
		err = errClosing
	}
	done.Complete(err)
	done.Settle()
}

// awaitControl executes a control request when fewer than maxCalls are running, unless the
// connection ends first.
func (c *conn) awaitControl(j *job) ([]byte, error) {
	if c.calls.Acquire(c.ctx, 1) != nil {
		return nil, errClosing
	}
	defer c.calls.Release(1)
	if c.ctx.Err() != nil || !j.getData((*budget.Share).Take) {
		return nil, errClosing
	}
	answer, err := c.control(j)
	if err == nil && len(answer) > j.maxAnswer() {
		err = fmt.Errorf("%w: a reply of %d bytes", block.ErrTooLarge, len(answer))
	}
	return answer, err
}

// discard drops an admitted job that was not started.
func (c *conn) discard(j *job) {
	c.mu.Lock()
	c.leaveWindow(j)
	c.mu.Unlock()
	c.drop(j)
}

// drop releases a job's memory, and returns the job to the pool.
func (c *conn) drop(j *job) {
	c.srv.pools.Put(j.buf)
	j.payloadMemory.Release()
	j.dataMemory.Release()
	*j = job{}
	c.srv.jobs.Put(j)
}

// drain waits for all jobs of a closed connection. Those of its own replica that have not begun
// are dropped, except for syncs.
func (c *conn) drain() {
	if c.chained != nil {
		c.discard(c.chained)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.requests > 0 || c.answering {
		c.ended.Wait()
	}
}

// A link's jobs take their memory from the server's budget. See "Flow control" in DESIGN.md. Requests
// on a trunk's channels take nothing from it, and so never wait.

var errClosing = fmt.Errorf("%w: the connection is closing", block.ErrUnavailable)

// joinBudget gives a connection access to the memory of its replica.
func (c *conn) joinBudget() {
	o := budget.Options{Source: budget.Link, Volume: c.volume, Disk: c.disk, Done: c.ctx.Done(), Evict: c.evict}
	if tcp, ok := c.nc.(*socket.Conn); ok {
		o.Socket, _ = tcp.SyscallConn() // fails only if the connection has ended
	}
	c.memory = c.srv.cfg.Budget.Join(o)
}

func (c *conn) evict() {
	c.srv.cfg.Log.Warn("closing a primary's connection that has stalled while others need its memory",
		"volume_id", c.volume, "disk_id", c.disk, "remote", c.nc.RemoteAddr().String())
	c.close()
}

// awaitPayload gives a job the buffer for its payload. If the reader has to wait for the memory, it
// shows by unsolicited ping replies that it is alive.
func (c *conn) awaitPayload(j *job) error {
	if j.channel == 0 {
		n := buffer.SizeOf(int64(j.payload))
		var ok bool
		if j.payloadMemory, ok = c.memory.Payloads.Try(n); !ok {
			c.flush() // started requests hold memory too
			c.waits.Store(true)
			c.watchReader()
			j.payloadMemory, ok = c.memory.Payloads.Take(n)
			c.waits.Store(false)
		}
		if !ok {
			return errClosing
		}
	}
	j.buf = c.srv.pools.Get(j.payload)
	return nil
}

// dataBytes returns the memory that a request needs for the data that it reads or assembles.
func (r *request) dataBytes() int64 {
	switch {
	case r.channel != 0:
	case r.op == opRead, r.op == opFill:
		return buffer.SizeOf(r.length)
	case r.op == opFetch && r.flags&flagData != 0:
		return 2 * buffer.SizeOf(r.length) // as read, and as encoded
	}
	return 0
}

// getData gets a job's dataBytes by calling take, unless it has them already.
func (j *job) getData(take func(*budget.Share, int64) (budget.Grant, bool)) bool {
	n, ok := j.dataBytes(), true
	if n > 0 && j.dataMemory == (budget.Grant{}) {
		j.dataMemory, ok = take(&j.link.memory.Replies, n)
	}
	return ok
}
