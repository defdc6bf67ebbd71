package link

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Client is a primary's handle to a replica on another node: one connection, sealed once. It is
// safe for concurrent use.
//
// While a reply is due, the server must send a frame on some connection every 1.5 s. A ping reply
// counts, and never waits for a disk. After a timeout, a close or a protocol error, all pending and
// later operations fail with ErrUnavailable, whether or not they were executed.
type Client struct {
	dialer  *Dialer
	peer    *peer
	conn    net.Conn // the socket
	hello   Hello
	ctx     context.Context // ends with the connection
	cancel  context.CancelFunc
	channel atomic.Pointer[channel] // on a trunk, or nil

	// Owned by the reader goroutine.
	in       input
	answered []*op              // completed, not released
	last     block.Completion   // the batch's last completion, to be settled; nil if none
	foreign  []block.Completion // the batch's completions of other links, which are all settled

	isTrunk     atomic.Bool
	congested   atomic.Bool // the last reply had flagCongested
	backlogged  atomic.Bool // a copy of watch.queued
	inLongReply atomic.Bool // the reader is receiving a long payload
	shared      atomic.Bool // the last reply had flagShared
	neededAll   atomic.Bool // the replica wrote every block of the last fill with data

	stream net.Conn   // conn, or TLS over it; changes only while paused
	out    output     // owned by the sender
	layout sync.Mutex // held while the sender copies payloads; taken before mu
	send   func()     // sendAll, stored so that starting a goroutine does not allocate

	mu       sync.Mutex
	end      sync.Cond // broadcast when a goroutine ends
	running  int       // goroutines
	sending  bool      // a goroutine has the sender role
	paused   bool      // opStartTLS was sent, and the handshake is not over
	renewing bool      // an opStartTLS for new keys is pending
	seeking  bool      // a goroutine gets or holds a channel
	broken   error     // why the connection was closed

	ops      []*op  // by the low half of their cookies
	free     *op    // linked by next
	turn     uint32 // the high half of the last cookie
	pending  int    // ops in use
	queue    opList // not sent
	requests int    // sent and not released; counts against the window
	bytes    int64

	watch
}

var _ replicaio.Replica = (*Client)(nil)

// op tracks a request from post until its completion.
type op struct {
	request
	data []byte // payload or read buffer; not accessed after completion
	done block.Completion
	via  *channel // set if the request is of another link; guarded by mu
	next *op      // links the queue, a batch or the free list

	sent    bool // a reply is expected
	replied bool // the reply has arrived
	// The reply to a long payload may arrive before the socket write returns. The reader or the
	// sender, whichever finishes last, completes the op. err passes the result to the sender.
	sending bool
	decided bool
	err     error
}

// opList is a queue of ops, linked by next.
type opList struct{ head, tail *op }

func (l *opList) push(o *op) {
	o.next = nil
	if l.tail == nil {
		l.head = o
	} else {
		l.tail.next = o
	}
	l.tail = o
}

func (l *opList) pop() *op {
	o := l.head
	if l.head = o.next; l.head == nil {
		l.tail = nil
	}
	o.next = nil
	return o
}

func newClient(d *Dialer, conn, stream net.Conn, h Hello, p *peer) *Client {
	c := &Client{dialer: d, peer: p, conn: conn, stream: stream, hello: h, running: 1}
	c.in = input{pools: &d.pools, count: &d.received, wait: func() error { c.endBatch(); return nil }, peer: &p.reads}
	c.in.use(stream)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.out = output{pools: &d.pools, count: &d.sent}
	c.send = c.sendAll
	c.end.L = &c.mu
	c.watch.timer = time.AfterFunc(time.Hour, c.tick)
	c.watch.timer.Stop()
	d.accepted.Add(1)
	d.connections.Add(1)
	go c.read()
	return c
}

// Disk returns the disk that holds the replica.
func (c *Client) Disk() block.DiskID { return c.hello.Disk }

// Remote implements replicaio.Connection.
func (c *Client) Remote() bool { return true }

// Close closes the connection and waits until all outstanding requests have completed with
// ErrUnavailable. A Completion must not call it.
func (c *Client) Close() {
	c.fail(errClosed)
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.running > 0 {
		c.end.Wait()
	}
}

// Err returns why the connection ended, wrapping ErrUnavailable, or nil if no failure is known.
func (c *Client) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.broken
}

// fail closes the connection. The reader then completes the outstanding requests.
func (c *Client) fail(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.broken != nil {
		return
	}
	// The reason is not wrapped, so that a corrupt frame is not mistaken for a corrupt disk.
	c.broken = fmt.Errorf("%w: volume %s on disk %s at %s: %v", block.ErrUnavailable, c.hello.Volume, c.hello.Disk, c.conn.RemoteAddr(), reason)
	c.timer.Stop()
	c.cancel()
	_ = c.conn.Close()
}

// leave records that a goroutine has exited.
func (c *Client) leave() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running--
	c.end.Broadcast()
}

// submission is a request that is about to be queued.
type submission struct {
	request
	data []byte
	done block.Completion
}

// post queues a request. Another goroutine completes done with its result.
func (c *Client) post(r request, data []byte, done block.Completion) {
	c.enqueue(r.checkWith(data), submission{r, data, done})
}

// enqueue queues requests with nothing between them, or fails them if err is set.
func (c *Client) enqueue(err error, list ...submission) {
	c.mu.Lock()
	if c.broken != nil {
		err = c.broken
	}
	if err != nil {
		c.running += len(list)
		c.mu.Unlock()
		for _, s := range list {
			go c.refuse(s.done, err)
		}
		return
	}
	idle := !c.sending && c.pending == 0
	for _, s := range list {
		c.push(s)
	}
	c.expect()
	if !idle || c.queue.head.long() {
		c.wakeSender()
		c.mu.Unlock()
		return
	}
	c.sendInline() // starting a goroutine would cost more than the system call
}

// push queues a request. Called with mu held.
func (c *Client) push(s submission) *op {
	o := c.newOp()
	s.cookie = o.cookie
	o.request, o.data, o.done = s.request, s.data, s.done
	c.queue.push(o)
	return o
}

func (c *Client) refuse(done block.Completion, err error) {
	defer c.leave()
	done.Complete(err)
	done.Settle()
}

// newOp takes a free op and gives it a cookie that was not used recently. Called with mu held.
func (c *Client) newOp() *op {
	o := c.free
	if o == nil {
		o = &op{request: request{cookie: uint64(len(c.ops))}}
		c.ops = append(c.ops, o)
	} else {
		c.free, o.next = o.next, nil
	}
	c.turn = max(c.turn+1, 1)
	c.pending++
	o.cookie = uint64(c.turn)<<32 | o.cookie&(1<<32-1)
	return o
}

// release returns a completed op to the free list. Called with mu held.
func (c *Client) release(o *op) {
	if o.via != nil {
		o.via.release(o)
	}
	c.requests--
	c.bytes -= o.weight()
	c.pending--
	*o = op{request: request{cookie: o.cookie}, next: c.free}
	c.free = o
}
