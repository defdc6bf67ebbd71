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

	"github.com/gabion-storage/gabion/internal/base/budget"
	"github.com/gabion-storage/gabion/internal/base/round"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

// conn is a Server's side of one connection. Its reader executes non-blocking requests and passes
// the rest to workers, so that it answers pings even if the disk hangs. The reader waits only for
// the socket, for payload memory and, as long as that is fast, for the page cache or a lone request;
// see relief.
type conn struct {
	srv     *Server
	nc      net.Conn // the socket
	entry   *socket.Entry
	ctx     context.Context // ends with the connection
	cancel  context.CancelFunc
	volume  string // for faults and the log
	disk    string
	copy    Copy
	memory  *budget.Conn // set with copy
	version uint16       // of the protocol
	name    linkName     // guarded by the Server's mu

	// Owned by the reader goroutine.
	in        input
	out       output
	spare     *job
	chained   *job // a write whose chained sync has not arrived
	sealed    bool
	receiving bool             // in a long payload
	begun     bool             // posted requests await Submit
	channels  map[uint16]*conn // the links that use this connection as their trunk
	round     round.Round      // their replicas whose posted requests await Submit
	slowUntil time.Time        // until then, no inline write may wait for the page cache
	waits     atomic.Bool      // the reader is waiting for the page cache or for memory
	watched   atomic.Bool      // the timer that checks waits is set

	sending sync.Mutex // held for each write of the socket
	stream  net.Conn   // nc, or TLS over it; guarded by sending
	late    output     // owned by the goroutine that sends the finished jobs' replies
	work    func()     // runWorker, stored so that starting a goroutine does not allocate
	// answerPosted is runAnswer, stored for the same reason.
	answerPosted func()

	mu        sync.Mutex
	ended     sync.Cond // broadcast when a worker or a posted request ends
	over      bool      // closed: queued jobs are no longer started
	workers   int
	posted    int     // asynchronous requests in flight
	queue     jobList // not started
	done      jobList // finished, reply not sent
	answering bool    // a goroutine is sending the replies of done
	requests  int     // admitted and unanswered; limited by the client's window
	bytes     int64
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
	c.work, c.answerPosted, c.ended.L = c.runWorker, c.runAnswer, &c.mu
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
	if c.copy != nil && (errors.Is(err, block.ErrInvalid) || errors.Is(err, block.ErrCorrupt)) {
		c.srv.cfg.Log.Warn("closing a primary's connection after a protocol error",
			"volume_id", c.volume, "disk_id", c.disk, "remote", c.nc.RemoteAddr().String(), "err", err)
	}
	c.close()
	c.entry.Leave()
	c.submit()
	c.drain()
	if cp, ok := c.copy.(interface{ Abandon() }); ok { // lets the disk close the image
		cp.Abandon()
	}
	if c.memory != nil {
		c.memory.Leave()
	}
	c.in.close()
	c.out.reset()
}

// handshake gets the stream from start, and exchanges greetings on it. It calls accept only for an
// admitted client of this cluster.
func (c *conn) handshake(start func() (net.Conn, error), accept func(h Hello, version uint16) error) error {
	if err := c.nc.SetDeadline(time.Now().Add(handshakeTime)); err != nil {
		return err
	}
	stream, err := start()
	if err != nil {
		return err
	}
	c.stream = stream
	c.in.use(stream)
	h, version, refusal := welcome(stream)
	if refusal == nil {
		refusal = c.authorize(h)
	}
	if refusal == nil {
		refusal = accept(h, version)
	}
	return cmp.Or(answer(stream, version, refusal), refusal, c.nc.SetDeadline(time.Time{}))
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
func (c *conn) open(h Hello, version uint16) (err error) {
	ctx, cancel := context.WithTimeout(c.ctx, handshakeTime)
	defer cancel()
	c.volume, c.disk, c.version = h.Volume.String(), h.Disk.String(), version
	c.srv.leadsTo(c, h.Disk)
	if c.copy, err = c.srv.cfg.Open(ctx, h); err == nil {
		c.srv.counters.accepted.Add(1)
		c.joinBudget()
	}
	return err
}

// request reads one request and executes or dispatches it. An error ends the connection.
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
	if r.op != opPing && (r.op == opChainedSync) != (c.chained != nil) {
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
	c.srv.requests.Add(1)
	if r.payload > smallSize {
		return c.large(r, sum)
	}
	if p, err = c.in.peek(requestSize + r.payload); err != nil {
		return err
	}
	c.in.skip(len(p))
	if p = p[requestSize:]; c.in.damaged(c.in.extend(0, p), sum) {
		return errChecksum
	}
	switch {
	case r.channel != 0:
		return c.forward(r, p)
	case r.op == opName:
		c.srv.setName(c, linkName(p))
		c.reply(r.cookie, nil)
	case r.op == opBind:
		c.reply(r.cookie, c.bind(uint16(r.number), linkName(p)))
	default:
		return c.small(r, p)
	}
	return nil
}

// small handles a request whose payload is in the read buffer, inline if that does not block.
func (c *conn) small(r request, payload []byte) error {
	if c.spare == nil {
		c.spare = c.srv.jobs.Get().(*job)
	}
	j := c.spare
	j.set(c, r, payload)
	if r.syncFollows() {
		j.err = c.prepare(j)
	} else if c.try(j) {
		return nil
	}
	c.spare = nil
	return c.start(j)
}

// start admits and dispatches a prepared job whose payload is in the read buffer.
func (c *conn) start(j *job) error {
	if err := c.admit(&j.request); err != nil {
		c.drop(j)
		return err
	}
	if payload := j.io.Data; len(payload) > 0 {
		if err := c.awaitPayload(j); err != nil {
			c.drop(j)
			return err
		}
		j.io.Data = j.buf.Data[:copy(j.buf.Data, payload)]
	}
	return c.dispatch(j)
}

// large receives a long payload directly into its final buffer, and dispatches the request.
func (c *conn) large(r request, sum uint32) error {
	if err := c.admit(&r); err != nil {
		return err
	}
	c.in.skip(requestSize)
	j := c.srv.jobs.Get().(*job)
	j.request = r
	if err := c.awaitPayload(j); err != nil {
		c.drop(j)
		return err
	}
	p := j.buf.Data[:r.payload]
	got, err := c.receive(p)
	if err == nil && c.in.damaged(got, sum) {
		err = errChecksum
	}
	if err != nil {
		c.drop(j)
		return err
	}
	j.set(c, r, p)
	j.err = c.prepare(j)
	return c.dispatch(j)
}

// receive fills p with a long payload, and returns its checksum.
func (c *conn) receive(p []byte) (sum uint32, err error) {
	c.receiving = true
	sum, err = c.in.full(0, p)
	c.receiving = false
	c.memory.Receiving.End()
	return sum, err
}

// prepare runs a request's preliminary steps. An error becomes the request's reply.
func (c *conn) prepare(j *job) error {
	switch j.op {
	case opWrite, opTrim, opZero:
		err := c.copy.Reserve(&j.io)
		j.reserved = err == nil
		return err
	case opSeal:
		if c.sealed {
			return fmt.Errorf("%w: a connection can seal only once; reconnect", block.ErrPrecondition)
		}
		c.sealed = true
	}
	return nil
}

// try executes and answers a request if that does not block. If it returns false, the request has
// only been prepared.
func (c *conn) try(j *job) bool {
	if err := c.prepare(j); err != nil {
		c.reply(j.cookie, err)
		return true
	}
	switch {
	case c.faultArmed(): // a delayed request must not delay the reader
	case j.op == opWrite:
		done, err := c.copy.TryWrite(&j.io)
		if !done && err == nil {
			done, err = c.writeCached(&j.io)
		}
		if done || err != nil {
			j.reserved = false
			c.reply(j.cookie, err)
			return true
		}
	case j.op == opRead && j.length <= smallSize:
		return c.tryRead(j)
	case j.op == opPromise, j.op == opEndPromise, j.op == opEndCut:
		// These need no disk I/O and must not queue behind it.
		_, err := c.control(j)
		c.reply(j.cookie, err)
		return true
	}
	return false
}

// A write to the page cache takes microseconds, and a direct write little more, unless memory is
// short or the disk has a backlog. If an inline operation exceeds cacheTime, the reader delegates
// all blocking work for restFactor times that operation's duration, up to restLimit.
const (
	cacheTime  = time.Millisecond
	restFactor = 10
	restLimit  = 10 * time.Second
)

func (c *conn) writeCached(io *block.IO) (done bool, err error) {
	c.inline(func(wait bool) {
		if wait {
			done, err = c.copy.WriteCached(io)
		}
	})
	return done, err
}

// inline runs do on the reader, and tells it whether it may block.
func (c *conn) inline(do func(wait bool)) {
	began := time.Now()
	if began.Before(c.slowUntil) {
		do(false)
		return
	}
	c.waits.Store(true)
	c.watchReader()
	do(true)
	c.waits.Store(false)
	now := time.Now()
	if took := now.Sub(began); took > cacheTime {
		c.slowUntil = now.Add(min(restFactor*took, restLimit))
	}
}

// signTime is the interval of unsolicited ping replies while pings cannot be answered: the reader is
// blocked, or they are queued behind other input.
const signTime = 2 * tickTime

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

// tryRead reads directly into the output buffer.
func (c *conn) tryRead(j *job) bool {
	n := replySize + int(j.length)
	c.room(n)
	p := c.out.grow(n)
	var done bool
	var err error
	c.inline(func(wait bool) { // a full device queue blocks even this read
		if wait {
			done, err = c.copy.TryRead(j.generation, p[replySize:], j.offset)
		}
	})
	if done && err == nil {
		(&reply{flags: c.flags(), cookie: j.cookie}).put(p, p[replySize:])
		return true
	}
	c.out.shrink(n)
	if err != nil {
		c.reply(j.cookie, err)
	}
	return err != nil
}

// reply buffers a reply without data.
func (c *conn) reply(cookie uint64, err error) {
	status, text := statusOf(err)
	n := replySize + len(text)
	c.room(n)
	p := c.out.grow(n)
	copy(p[replySize:], text)
	(&reply{flags: c.flags(), cookie: cookie, status: status}).put(p, p[replySize:])
}

// flags returns the current reply flags.
func (c *conn) flags() (flags uint16) {
	if disk, ok := c.copy.(interface{ Congested() bool }); ok && disk.Congested() || c.memory.Flowing() {
		flags |= flagCongested
	}
	if disk, ok := c.copy.(interface{ Shared() bool }); ok && disk.Shared() {
		flags |= flagShared
	}
	if c.entry.State() != nil {
		flags |= flagSecured
	}
	return flags
}

// room makes room for n bytes more of replies.
func (c *conn) room(n int) {
	if c.out.free() < n {
		c.flush()
	}
}

// flush sends the reader's buffered replies and submits the posted requests, which may block. It is
// called before the reader waits for the client.
func (c *conn) flush() {
	// Posted requests hold their volumes' fences, and the peer may block the send.
	c.round.End()
	if c.begun && !c.out.empty() {
		c.begun = false
		c.copy.Submit(false) // the replies must not wait for the disk
	}
	c.send(&c.out)
	c.submit()
	if c.in.heard.Load() {
		c.watchReader()
	}
}

func (c *conn) submit() {
	c.round.End()
	if c.begun {
		c.begun = false
		c.inline(c.copy.Submit)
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
