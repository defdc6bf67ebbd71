package link

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// signAfter is how many bytes of one payload arrive between two signs of life.
const signAfter = 1 << 20

// conn is a Server's side of one connection. Its reader does what cannot block
// and leaves the rest to workers, so that pings are answered whatever the disk
// does: it waits for the socket and, if that is quick, for the page cache.
type conn struct {
	srv     *Server
	nc      net.Conn
	ctx     context.Context // ends with the connection
	cancel  context.CancelFunc
	volume  string // for faults and the log
	disk    string
	copy    Copy
	version uint16 // of the protocol

	// The reader's.
	in        input
	out       output
	spare     *job
	sealed    bool
	begun     bool        // something was posted and not submitted
	slowUntil time.Time   // no write waits for the page cache in line before that
	waits     atomic.Bool // for the page cache
	watched   atomic.Bool // a timer will look whether it still does

	sending sync.Mutex // held for each write of the socket
	late    output     // of who has the role of answering
	work    func()     // a worker, as a value: starting it allocates nothing
	// answerPosted is likewise the goroutine that answers what was posted.
	answerPosted func()

	mu        sync.Mutex
	ended     sync.Cond // broadcast when a worker or a posted request ends
	over      bool      // nothing of the queue is begun any more
	workers   int
	posted    int     // requests under way that no worker waits for
	queue     jobList // not begun
	done      jobList // not answered
	answering bool    // a worker has the role of answering
	requests  int     // handed over and not answered: never more than a client's window
	bytes     int64
}

func newConn(s *Server, nc net.Conn) (*conn, error) {
	nc, err := prepare(nc)
	if err != nil {
		return nil, err
	}
	c := &conn{srv: s, nc: nc}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.in = input{conn: nc, pools: &s.pools, count: &s.received, wait: c.flush}
	c.out = output{pools: &s.pools, count: &s.sent}
	c.late = output{pools: &s.pools, count: &s.sent}
	c.work, c.answerPosted, c.ended.L = c.runWorker, c.runAnswer, &c.mu
	return c, nil
}

// close ends the connection; its reader does the rest.
func (c *conn) close() {
	c.cancel()
	_ = c.nc.Close()
}

// serve is the reader goroutine. The connection is forgotten when nothing of it runs any more.
func (c *conn) serve() {
	defer c.srv.gone(c)
	err := c.handshake()
	for err == nil {
		err = c.request()
	}
	if c.copy != nil && (errors.Is(err, block.ErrInvalid) || errors.Is(err, block.ErrCorrupt)) {
		c.srv.cfg.Log.Warn("closing a primary's connection after a protocol error",
			"volume_id", c.volume, "disk_id", c.disk, "remote", c.nc.RemoteAddr().String(), "err", err)
	}
	c.close()
	c.submit()
	c.drain()
	if cp, ok := c.copy.(interface{ Abandon() }); ok { // lets the disk close the image
		cp.Abandon()
	}
	c.in.close()
	c.out.reset()
}

// handshake finds the replica that the client requests.
func (c *conn) handshake() error {
	if err := c.nc.SetDeadline(time.Now().Add(handshakeTime)); err != nil {
		return err
	}
	version, refusal := c.open()
	if err := answer(c.nc, version, refusal); err != nil {
		return err
	}
	if refusal != nil {
		return refusal
	}
	c.srv.counters.accepted.Add(1)
	return c.nc.SetDeadline(time.Time{})
}

// open finds the replica and chooses the protocol version.
func (c *conn) open() (version uint16, err error) {
	h, version, err := welcome(c.nc)
	if err != nil {
		return version, err
	}
	if h.Cluster != c.srv.cfg.Cluster {
		return version, fmt.Errorf("%w: this server belongs to cluster %s, not %s", block.ErrPrecondition, c.srv.cfg.Cluster, h.Cluster)
	}
	ctx, cancel := context.WithTimeout(c.ctx, handshakeTime)
	defer cancel()
	c.volume, c.disk, c.version = h.Volume.String(), h.Disk.String(), version
	c.srv.leadsTo(c, h.Disk)
	c.copy, err = c.srv.cfg.Open(ctx, h)
	return version, err
}

// request reads one request and does it, or hands it over. An error ends the connection.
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
	if r.op == opPing {
		c.in.skip(requestSize)
		c.reply(0, nil)
		return nil
	}
	c.srv.requests.Add(1)
	if r.payload > smallSize {
		return c.large(r, sum)
	}
	if p, err = c.in.peek(requestSize + r.payload); err != nil {
		return err
	}
	c.in.skip(len(p))
	if p = p[requestSize:]; checksum(p) != sum {
		return errChecksum
	}
	return c.small(r, p)
}

// small does a request in line, if that does not block. Its payload lies in the read buffer.
func (c *conn) small(r request, payload []byte) error {
	if c.spare == nil {
		c.spare = c.srv.jobs.Get().(*job)
	}
	j := c.spare
	j.set(r, payload)
	if c.try(j) {
		return nil
	}
	c.spare = nil
	if err := c.admit(&r); err != nil {
		c.drop(j)
		return err
	}
	if len(payload) > 0 {
		j.buf = c.srv.pools.Get(len(payload))
		j.io.Data = j.buf.Data[:copy(j.buf.Data, payload)]
	}
	if !c.post(j) {
		c.handOver(j)
	}
	return nil
}

// large receives a long payload where it stays until the request is done.
func (c *conn) large(r request, sum uint32) error {
	if err := c.admit(&r); err != nil {
		return err
	}
	c.in.skip(requestSize)
	j := c.srv.jobs.Get().(*job)
	j.buf = c.srv.pools.Get(r.payload)
	p := j.buf.Data[:r.payload]
	got, err := c.receive(p)
	if err == nil && got != sum {
		err = errChecksum
	}
	if err != nil {
		c.drop(j)
		return err
	}
	j.set(r, p)
	j.err = c.prepare(j)
	if !c.post(j) {
		c.handOver(j)
	}
	return nil
}

// receive fills p and returns its checksum. Since the client hears nothing else meanwhile, it gets a sign of life now and then.
func (c *conn) receive(p []byte) (sum uint32, err error) {
	for {
		n := min(len(p), signAfter)
		if sum, err = c.in.full(sum, p[:n]); err != nil || n == len(p) {
			return sum, err
		}
		p = p[n:]
		c.reply(0, nil)
	}
}

// prepare does what comes before a request and does not block. An error is the request's answer.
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

// try does and answers a request, if that does not block. False: it is prepared, and nothing else happened.
func (c *conn) try(j *job) bool {
	if err := c.prepare(j); err != nil {
		c.reply(j.cookie, err)
		return true
	}
	switch {
	case c.srv.cfg.Fault != nil: // a delayed request must not delay the reader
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
	case j.op == opPromise, j.op == opEndPromise, j.op == opEndCut: // they wait for no disk, and must not wait behind those that do
		_, err := c.control(j)
		c.reply(j.cookie, err)
		return true
	}
	return false
}

// A write into the page cache takes microseconds, and one of a direct disk not much longer, unless memory is short or the disk is
// behind. Then it keeps the reader waiting once, and for restFactor times as long, at most restLimit, all that may wait is left to others.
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

// inline has the reader do what may keep it waiting, or says that it must not.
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

// signTime is how often a client hears that the server lives while the reader waits, and answers no pings.
const signTime = 2 * tickTime

// watchReader sets the timer, unless it is set: one for each write would cost as much as the write.
func (c *conn) watchReader() {
	if c.watched.CompareAndSwap(false, true) {
		time.AfterFunc(signTime, c.sign)
	}
}

// sign gives a sign of life if the reader waits.
func (c *conn) sign() {
	c.watched.Store(false) // first: a reader that begins to wait now sets the timer, or is seen
	if !c.waits.Load() {
		return
	}
	o := output{pools: &c.srv.pools, count: &c.srv.sent}
	(&reply{flags: c.flags()}).put(o.grow(replySize), nil)
	c.send(&o)
	c.watchReader()
}

// tryRead reads straight into the replies that leave next.
func (c *conn) tryRead(j *job) bool {
	n := replySize + int(j.length)
	c.room(n)
	p := c.out.grow(n)
	done, err := c.copy.TryRead(j.generation, p[replySize:], j.offset)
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

// reply gathers an answer without data.
func (c *conn) reply(cookie uint64, err error) {
	status, text := statusOf(err)
	n := replySize + len(text)
	c.room(n)
	p := c.out.grow(n)
	copy(p[replySize:], text)
	(&reply{flags: c.flags(), cookie: cookie, status: status}).put(p, p[replySize:])
}

// flags are those of a reply that is sent now.
func (c *conn) flags() uint16 {
	if disk, ok := c.copy.(interface{ Congested() bool }); ok && disk.Congested() {
		return flagCongested
	}
	return 0
}

// room makes room for n bytes more of replies.
func (c *conn) room(n int) {
	if c.out.free() < n {
		c.flush()
	}
}

// flush sends what the reader has gathered, and has the disk begin with what was posted, which may keep the reader waiting.
// It is called before the reader waits for the client.
func (c *conn) flush() {
	c.send(&c.out)
	c.submit()
}

func (c *conn) submit() {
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

// sendLocked is send for who has locked sending. It unlocks it.
func (c *conn) sendLocked(o *output) {
	defer c.sending.Unlock()
	if o.send(c.nc) != nil {
		c.close()
	}
}
