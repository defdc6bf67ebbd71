package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// conn is a Server's side of one connection. Its reader starts the requests, and never waits for a
// disk without a replacement (see turn), so that pings are answered even if the disk hangs.
type conn struct {
	srv     *Server
	nc      net.Conn // the socket
	entry   *socket.Entry
	ctx     context.Context // ends with the connection
	cancel  context.CancelFunc
	volume  string // for faults and the log
	disk    string
	replica replicaio.Local
	memory  *budget.Conn // set with replica
	name    linkName     // guarded by the Server's mu

	// Owned by the reader goroutine.
	in        input
	out       output
	turn      *turn
	forwarded iosched.Batch // the requests of channels; it never waits
	chained   *job          // a write whose chained sync has not arrived
	sealed    bool
	receiving bool             // in a long payload
	channels  map[uint16]*conn // the links that use this connection as their trunk
	waits     atomic.Bool      // the reader is waiting for memory
	watched   atomic.Bool      // the timer that checks waits is set

	sending sync.Mutex // held for each write of the socket
	stream  net.Conn   // nc, or TLS over it; guarded by sending
	late    output     // owned by the goroutine that sends the finished jobs' replies
	// answerLate is runAnswer, stored so that starting a goroutine does not allocate.
	answerLate func()
	calls      *semaphore.Weighted // of the running calls; see call

	mu        sync.Mutex
	ended     sync.Cond // broadcast when the connection has become idle
	done      jobList   // finished, reply not sent
	answering bool      // a goroutine is sending the replies of done
	requests  int       // admitted and unanswered; limited by the client's window
	bytes     int64
	landings  *landing // the free ones
	relief    relief
}

func newConn(s *Server, nc net.Conn) (*conn, error) {
	nc, err := prepare(nc)
	if err != nil {
		return nil, err
	}
	c := &conn{srv: s, nc: nc, entry: s.cfg.Guard.Enter(nc)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.in = input{pools: &s.pools, count: &s.received, wait: c.beforeRead}
	c.out = output{pools: &s.pools, count: &s.sent}
	c.late = output{pools: &s.pools, count: &s.sent}
	c.turn, c.calls = &turn{c: c}, semaphore.NewWeighted(maxCalls)
	c.answerLate, c.ended.L = c.runAnswer, &c.mu
	return c, nil
}

// close closes the connection; its reader cleans up.
func (c *conn) close() {
	c.cancel()
	_ = c.nc.Close()
}

// serve is the first reader goroutine.
func (c *conn) serve() { c.readOn(c.handshake(c.entry.Negotiate, c.open)) }

// readOn reads requests until an error. Unless another reader has relieved it, it then unregisters
// the connection once all its requests have ended.
func (c *conn) readOn(err error) {
	for err == nil {
		err = c.request()
	}
	if errors.Is(err, errRelieved) {
		return
	}
	defer c.srv.gone(c)
	if c.replica != nil && (errors.Is(err, block.ErrInvalid) || errors.Is(err, block.ErrCorrupt)) {
		c.srv.cfg.Log.Warn("closing a primary's connection after a protocol error",
			"volume_id", c.volume, "disk_id", c.disk, "remote", c.nc.RemoteAddr().String(), "err", err)
	}
	c.close()
	c.entry.Leave()
	c.startAll()
	c.drain()
	if c.replica != nil {
		c.replica.Close()
		c.memory.Leave()
	}
	c.in.close()
	c.out.reset()
}

// handshake gets the stream from start, and exchanges greetings on it. It calls accept only for an
// admitted client of this cluster.
func (c *conn) handshake(start func() (net.Conn, error), accept func(Hello) error) error {
	if err := c.nc.SetDeadline(time.Now().Add(handshakeTime)); err != nil {
		return err
	}
	stream, err := start()
	if err != nil {
		return err
	}
	c.stream = stream
	c.in.use(stream)
	h, refusal := welcome(stream)
	if refusal == nil {
		refusal = c.authorize(h)
	}
	if refusal == nil {
		refusal = accept(h)
	}
	return cmp.Or(answer(stream, refusal), refusal, c.nc.SetDeadline(time.Time{}))
}

func (c *conn) authorize(h Hello) error {
	if err := c.entry.Admit(); err != nil {
		return fmt.Errorf("%w: %v", block.ErrUnavailable, err) // the policy may change, so the client retries
	}
	if h.Cluster != c.srv.cfg.Cluster {
		return fmt.Errorf("%w: this server belongs to cluster %s, not %s", block.ErrPrecondition, c.srv.cfg.Cluster, h.Cluster)
	}
	return nil
}

// open finds the replica that the client requests.
func (c *conn) open(h Hello) error {
	ctx, cancel := context.WithTimeout(c.ctx, handshakeTime)
	defer cancel()
	c.volume, c.disk = h.Volume.String(), h.Disk.String()
	c.srv.leadsTo(c, h.Disk)
	replica, err := c.srv.cfg.Open(ctx, h)
	if err == nil {
		c.replica = replica
		c.srv.counters.accepted.Add(1)
		c.joinBudget()
	}
	return err
}

// request reads one request and executes or starts it. An error ends the connection, except for
// errRelieved, after which another reader repeats the call.
func (c *conn) request() error {
	c.in.rest()
	p, err := c.in.peek(requestSize)
	if err != nil {
		return err
	}
	r, sum, err := decodeRequest(p)
	if err != nil {
		return err
	}
	if r.op != opPing && !c.fitsChain(&r) {
		return errChain
	}
	switch r.op {
	case opPing:
		c.in.skip(requestSize)
		c.reply(0, nil)
		return nil
	case opStartTLS:
		c.in.skip(requestSize)
		return c.startTLS(r.cookie)
	}
	if r.payload > smallSize {
		return c.large(r, sum)
	}
	if p, err = c.in.peek(requestSize + r.payload); err != nil {
		return err
	}
	c.srv.requests.Add(1)
	c.in.skip(len(p))
	if p = p[requestSize:]; c.in.damaged(c.in.extend(0, p), sum) {
		return errChecksum
	}
	return c.small(r, p)
}

// small handles a request whose payload is in the read buffer.
func (c *conn) small(r request, payload []byte) error {
	link := c
	switch {
	case r.channel != 0:
		if link = c.channels[r.channel]; link == nil {
			return fmt.Errorf("%w: channel %d is not bound", block.ErrInvalid, r.channel)
		}
	case r.op == opName:
		c.srv.setName(c, linkName(payload))
		c.reply(r.cookie, nil)
		return nil
	case r.op == opBind:
		c.reply(r.cookie, c.bind(uint16(r.number), linkName(payload)))
		return nil
	}
	if r.needsNoDisk() && !link.faultArmed() && link.ctx.Err() == nil { // it must not queue behind calls
		_, err := link.control(&job{request: r, io: block.IO{Data: payload}})
		c.reply(r.cookie, err)
		return nil
	}
	j, err := c.admit(link, r)
	if err != nil {
		return err
	}
	copy(j.io.Data, payload)
	c.dispatch(j)
	return nil
}

func (r *request) needsNoDisk() bool {
	return r.op == opGrantLease || r.op == opEndLease || r.op == opAbortClone
}

// large receives a long payload directly into its final buffer, and starts the request.
func (c *conn) large(r request, sum uint32) error {
	if err := c.endBatch(); err != nil {
		return err
	}
	c.srv.requests.Add(1)
	c.in.skip(requestSize)
	j, err := c.admit(c, r)
	if err != nil {
		return err
	}
	got, err := c.receive(j.io.Data)
	if err == nil && c.in.damaged(got, sum) {
		err = errChecksum
	}
	if err != nil {
		c.discard(j)
		return err
	}
	c.dispatch(j)
	return nil
}

// receive fills p with a long payload, and returns its checksum.
func (c *conn) receive(p []byte) (sum uint32, err error) {
	c.receiving = true
	sum, err = c.in.full(0, p)
	c.receiving = false
	c.memory.Receiving.End()
	return sum, err
}

// signTime is the interval of unsolicited ping replies while pings cannot be answered: the reader is
// blocked, or they are queued behind other input.
const signTime = 2 * stall.Tick

// watchReader starts the timer unless it is running. A timer per write would double a write's cost.
func (c *conn) watchReader() {
	if c.watched.CompareAndSwap(false, true) {
		time.AfterFunc(signTime, c.sign)
	}
}

// sign sends an unsolicited ping reply if the reader is blocked, or has received input since the
// last reply.
func (c *conn) sign() {
	c.watched.Store(false) // first, so a reader that blocks now sets the timer or is seen below
	if unanswered := c.in.heard.Swap(false); !unanswered && !c.waits.Load() {
		return
	}
	o := output{pools: &c.srv.pools, count: &c.srv.sent}
	(&reply{flags: c.flags()}).put(o.grow(replySize), nil)
	c.send(&o)
	c.watchReader()
}

// reply buffers a reply without data.
func (c *conn) reply(cookie uint64, err error) {
	status, text := statusOf(err)
	n := replySize + len(text)
	if c.out.free() < n {
		c.flush()
	}
	p := c.out.grow(n)
	copy(p[replySize:], text)
	(&reply{flags: c.flags(), cookie: cookie, status: status}).put(p, p[replySize:])
}

// flags returns the current reply flags.
func (c *conn) flags() (flags uint16) {
	if c.replica.Congested() || c.memory.Flowing() {
		flags |= flagCongested
	}
	if c.replica.Shared() {
		flags |= flagShared
	}
	if c.entry.State() != nil {
		flags |= flagSecured
	}
	return flags
}

// flush sends the reader's buffered replies, and leaves all its requests to other goroutines.
func (c *conn) flush() {
	c.startAll() // first: posted requests hold their volumes' fences, and the peer may block the send
	c.sendReplies()
}

func (c *conn) sendReplies() {
	c.send(&c.out)
	if c.in.heard.Load() {
		c.watchReader()
	}
}

func (c *conn) send(o *output) {
	if o.empty() {
		return
	}
	c.sending.Lock()
	c.sendLocked(o)
}

// sendLocked is send for a caller that holds c.sending. It releases the lock.
func (c *conn) sendLocked(o *output) {
	defer c.sending.Unlock()
	c.memory.Sending.Begin()
	defer c.memory.Sending.End()
	c.in.heard.Store(false)
	if o.send(c.stream) != nil {
		c.close()
	}
}
