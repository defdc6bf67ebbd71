package nbd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	maxBatch = 64 // requests per Submit
	// Read data and payload bytes per Submit, limited so that early replies need not wait for late
	// ones.
	maxBatchBytes = chunkSize
	maxSpare      = 64 // requests an idle connection keeps
	// Bytes per read call, during which the garbage collector cannot stop the thread.
	maxRecv  = 256 << 10
	maxDrain = 2 * block.MaxPayload // largest rejected payload that is drained
)

var (
	errDisconnect = errors.New("nbd: the client disconnected")
	errMagic      = errors.New("nbd: the client sent a malformed request")
	errFault      = errors.New("nbd: a fault was injected into the replies")
	errTakenOver  = errors.New("nbd: another goroutine reads this connection now")
)

// reader is the state owned by the goroutine with the reader role.
type reader struct {
	in      *buffer.Buffer // nil while the connection is idle
	r, w    int            // in.Data[r:w] is received and not parsed
	readAt  time.Duration
	age     age
	spare   []*request
	batch   []*block.Request
	bytes   int64  // bytes in the batch
	turn    uint64 // sequence number of the last batched request
	shallow int    // consecutive requests that a loop could have read

	// State of the current read. The readable closure is created once, so that reads do not
	// allocate.
	readable func(fd uintptr) bool
	dst      []byte // the unfilled rest of a payload; later bytes go to the read buffer
	pieces   [2]unix.Iovec
	err      error
	joins    bool // the connection is to wait in its loop
	limited  bool // the read deadline is set
	spin     spin

	// ahead is set if the next request had arrived when the last batch finished. Replies are then
	// held back for one more batch, but never while waiting for the client. unsent is set while
	// replies are held back.
	ahead, unsent bool
}

// transmit serves requests until the connection ends, and returns the reason.
func (c *conn) transmit() error {
	rd := &c.reader
	for {
		for rd.w-rd.r >= wire.RequestSize {
			if err := c.parse(); err != nil {
				return err
			}
			if len(rd.batch) >= min(maxBatch, c.srv.cfg.MaxRequests) || rd.bytes >= maxBatchBytes {
				if err := c.submit(between); err != nil {
					return err
				}
			}
		}
		if err := c.submit(between); err != nil {
			return err
		}
		if err := c.fill(); err != nil {
			return err
		}
	}
}

// fill waits for more input. If a loop has read it, the input may have been parsed or submitted.
func (c *conn) fill() error {
	c.reader.compact()
	return c.read(nil)
}

// compact moves the unparsed bytes to the start of the read buffer.
func (rd *reader) compact() {
	if rd.r > 0 {
		rd.r, rd.w = 0, copy(rd.in.Data, rd.in.Data[rd.r:rd.w])
	}
}

// read fills p, and reads any further available bytes into the read buffer. A client that streams
// large writes can then send the next while this one executes, instead of waiting for socket space.
// If p is nil, it waits until the read buffer has data.
func (c *conn) read(p []byte) error {
	rd := &c.reader
	rd.dst, rd.err, rd.joins = p, nil, false
	rd.age.parsed()
	err := c.link.in.pass(rd.readable)
	rd.dst, rd.pieces = nil, [2]unix.Iovec{}
	if p != nil {
		c.memory.Receiving.End()
	}
	if rd.joins {
		c.sleepInLoop()
	}
	if c.idle {
		c.mu.Lock()
		c.idle = false
		c.mu.Unlock()
	}
	if rd.limited {
		c.readDeadline(time.Time{})
	}
	if why := c.why(); why != nil {
		return why
	}
	if err = cmp.Or(err, rd.err); errors.Is(err, io.EOF) {
		return io.EOF
	}
	if err != nil {
		return fmt.Errorf("nbd: read: %w", err)
	}
	if c.lostToStall() {
		return errStalled
	}
	if !rd.joins { // otherwise the loop has recorded its reads
		rd.readAt = c.srv.now()
		rd.age.read(rd.readAt, c.backlog)
	}
	return nil
}

// readable reads until read's request is satisfied. False means to wait for socket data; an idle
// connection holds no memory during that wait.
func (c *conn) readable(fd uintptr) bool {
	rd := &c.reader
	if rd.in == nil {
		rd.in = c.srv.pools.Get(chunkSize)
	}
	payload := len(rd.dst) > 0
	for {
		n, err := c.recv(fd)
		switch {
		case err == nil:
			if n == 0 {
				rd.err = io.EOF
			}
		case errors.Is(err, unix.EINTR):
			continue
		case errors.Is(err, unix.EAGAIN):
			rd.age.empty = true
			if !payload {
				rd.ahead = false
			}
			if rd.unsent {
				c.flush()
				continue
			}
			idle := !payload && rd.w == 0 && c.heldByTLS() == 0
			if rd.joins = idle && !rd.spin.active() && c.suitsLoop(); !rd.joins && rd.spin.more(c.srv.spinners, payload) {
				continue
			}
			if payload {
				c.memory.Receiving.Begin()
			}
			if idle {
				c.rest()
			} else if !rd.limited {
				c.readDeadline(time.Now().Add(c.srv.cfg.StallTimeout))
			}
			return rd.joins
		default:
			rd.err = err
		}
		rd.spin.found(c.srv.spinners)
		if rd.err != nil || rd.received(n) {
			return true
		}
	}
}

// recv reads once: into dst, then into the read buffer.
func (c *conn) recv(fd uintptr) (int, error) {
	rd := &c.reader
	dst := rd.dst[:min(len(rd.dst), maxRecv)]
	in := rd.in.Data[rd.w:]
	in = in[:min(len(in), maxRecv-len(dst))]
	if c.usesTLS() {
		return c.readTLS(dst, in)
	}
	if len(dst) == 0 {
		return read(fd, in)
	}
	rd.pieces[0].Base, rd.pieces[1].Base = unsafe.SliceData(dst), unsafe.SliceData(in)
	rd.pieces[0].SetLen(len(dst))
	rd.pieces[1].SetLen(len(in))
	return readv(fd, rd.pieces[:])
}

// backlog returns an upper bound of the bytes that have arrived and are not read yet.
func (c *conn) backlog() int { return waitingBytes(c.link.fd) + c.heldByTLS() }

// received accounts for n received bytes and reports whether the read is complete.
func (rd *reader) received(n int) bool {
	rd.age.old -= n
	rest := min(n, len(rd.dst))
	rd.dst = rd.dst[rest:]
	rd.w += n - rest
	if n > rest {
		// Also after a sleep: one more poll barely delays a single reply, and lets many be sent
		// together.
		rd.ahead = true
	}
	return len(rd.dst) == 0
}

// readDeadline sets the deadline for receiving the rest of a request. The zero time clears it.
func (c *conn) readDeadline(t time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reader.limited = !t.IsZero()
	if c.reason == nil {
		_ = c.wait.SetReadDeadline(t)
	}
}

// releaseReadBuffer returns the read buffer to its pool, if the connection holds one.
func (c *conn) releaseReadBuffer() {
	if rd := &c.reader; rd.in != nil {
		c.srv.pools.Put(rd.in)
		rd.in = nil
	}
}

// rest releases the memory that an idle connection does not need.
func (c *conn) rest() {
	rd := &c.reader
	if rd.limited { // a partial TLS record turned out to hold no data
		c.readDeadline(time.Time{})
	}
	c.releaseReadBuffer()
	c.mu.Lock()
	c.idle = true
	if a := c.arenas.current; a != nil && a.Refs == 0 {
		c.arenas.retire()
	}
	c.mu.Unlock()
}

// readFull fills p: first from the read buffer, then from the socket.
func (c *conn) readFull(p []byte) error {
	rd := &c.reader
	n := copy(p, rd.in.Data[rd.r:rd.w])
	rd.r += n
	if n == len(p) {
		return nil
	}
	rd.r, rd.w = 0, 0
	return c.read(p[n:])
}

// discard throws n bytes of payload away.
func (c *conn) discard(n int64) error {
	b := c.srv.pools.Get(chunkSize)
	defer c.srv.pools.Put(b)
	for n > 0 {
		part := b.Data[:min(n, chunkSize)]
		if err := c.readFull(part); err != nil {
			return err
		}
		n -= int64(len(part))
	}
	return nil
}

// where is the parser's position in the request stream when a batch is submitted.
type where bool

const (
	between where = true  // no request is partly parsed, so another goroutine can resume
	within  where = false // a request is parsed in part
)

// submit passes the batch to the Device, and sends finished replies or defers them to the next
// call. errTakenOver: another goroutine now has the reader role.
func (c *conn) submit(at where) error {
	rd := &c.reader
	if len(rd.batch) == 0 {
		if rd.unsent && at == within {
			c.flush()
		}
		return nil
	}
	if err := c.srv.cfg.Fault.Hit(faultpoint.NBDParse, c.volume); err != nil {
		return err
	}
	if err := c.enter(len(rd.batch), true); err != nil {
		return err
	}
	if c.observer != nil {
		c.observer.Started(len(rd.batch))
	}
	if !c.deliver(rd.batch, at) {
		return errTakenOver
	}
	clear(rd.batch)
	rd.batch, rd.bytes = rd.batch[:0], 0
	if rd.ahead && !rd.unsent && at == between {
		rd.unsent = true
		return c.heldUp(c.srv.now())
	}
	return c.heldUp(c.flush())
}

// enter counts n requests as in flight, once the limit allows it. With gather, replies that finish
// from now on wait for flush.
func (c *conn) enter(n int, gather bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inflight+n > c.srv.cfg.MaxRequests {
		c.handReplies()
		for c.inflight+n > c.srv.cfg.MaxRequests && c.reason == nil {
			c.room.Wait()
		}
	}
	if c.reason != nil {
		return c.reason
	}
	if err := c.tooLate(c.srv.now()); err != nil { // covers every delay since the last read
		return err
	}
	c.inflight += n
	c.reader.countShallow(c.inflight)
	c.gathering = gather
	return nil
}

// tooLate returns errHeldUp if the client may have resent the unparsed requests: reading stalled
// for longer than holdUpLimit, or the data has waited that long in total and the client has
// disconnected. Long waits are normal with a slow disk, so a client that is still connected gets
// its replies.
func (c *conn) tooLate(now time.Duration) error {
	rd := &c.reader
	if c.timesOut() && now-rd.readAt > holdUpLimit || now-rd.age.since > holdUpLimit && hungUp(uintptr(c.link.fd)) {
		return errHeldUp
	}
	return nil
}

// heldUp returns errHeldUp if the reader resumes too late and unparsed bytes are waiting.
func (c *conn) heldUp(now time.Duration) error {
	rd := &c.reader
	err := c.tooLate(now)
	rd.readAt = now
	if err != nil && rd.w == rd.r && c.backlog() == 0 {
		rd.age.fresh(now)
		return nil
	}
	return err
}

// request takes a free request.
func (c *conn) request() *request {
	rd := &c.reader
	if len(rd.spare) == 0 {
		c.mu.Lock()
		rd.spare, c.free = c.free, rd.spare
		c.mu.Unlock()
	}
	if n := len(rd.spare); n > 0 {
		r := rd.spare[n-1]
		rd.spare = rd.spare[:n-1]
		return r
	}
	return c.srv.requests.Get().(*request)
}

// dropInput releases the parsed but unsubmitted requests, and the read buffer.
func (c *conn) dropInput() {
	for _, r := range c.reader.batch {
		c.unused(c.own(r))
	}
	c.reader.batch = nil
	c.releaseReadBuffer()
}
