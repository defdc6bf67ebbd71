package nbd

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/buffer"
)

// request is a block.Request with the state needed to reply.
type request struct {
	block.Request // first: Complete finds the request by it
	next          *request
	command       uint16
	reqOne        bool
	observed      bool   // passed validation and was reported to the Observer
	submitted     bool   // it goes to a Device, and comes back from it
	turn          uint64 // its place among those

	buf   *buffer.Buffer            // pooled payload, read data or status descriptors, or nil
	arena *buffer.Buffer            // holds the reply's header, and a small read's data behind it, or nil
	at    int                       // where in arena
	head  [wire.OffsetDataSize]byte // the header, if no arena had room
	// taken returns the bytes that the request holds of its direction's share.
	taken int64
}

// conn is one client connection. The reader goroutine owns all fields that mu does not guard.
type conn struct {
	acceptedAt time.Duration // by Server.now

	srv    *Server
	nc     net.Conn
	raw    syscall.RawConn // of the handshake
	link   *link           // of the transmission phase: made before any Device is opened, so that no opened one is lost for want of descriptors
	wait   deadlines       // nc, then link; guarded by mu
	born   uint64          // the stall number at its beginning
	volume string          // the export name without its token, for logs and fault points

	// Set by the handshake.
	relayed    bool     // another server passes the session on
	client     net.Addr // of its client, if that is not on the other server's host
	export     string   // kept for reopening; contains a token
	observer   Observer // of the first Device, or nil
	size       int64    // as last reported by the Device
	info       block.Info
	structured bool
	allocation bool // base:wire.Allocation is negotiated
	slot       int  // bytes of a read's reply before its data

	payloads, replies share

	reader reader // owned by the goroutine with the reader role
	sender sender
	status statusQueue

	wake       chan struct{} // to the writer, with the role of sending; capacity 1, sent to with mu held
	writerDone chan struct{}

	mu        sync.Mutex
	room      sync.Cond // of mu: a request was recycled, or the connection ends
	idle      bool      // the reader waits for the client and has nothing in hand
	draining  bool      // the last write deadline is set
	reason    error     // why the connection ends; nil while it lives
	ended     chan struct{}
	dead      bool         // no reply is sent any more
	gathering bool         // in Submit, or reader.unsent: the reader will send new replies
	sending   bool         // a goroutine has the sender role
	inflight  int          // requests not recycled
	dev       block.Device // nil: none is open
	busy      int          // calls of dev under way, and requests that it has in hand
	moving    bool         // dev serves no more: see handover.go
	again     bool         // so does the one that came after it
	waiting   []*request   // for the next one
	failover  failover     // see failover.go
	between   bool         // in Submit, and all input outside its batch is untouched
	blocking  bool         // Submit said that it may wait: the role of reading can be taken
	handOff   func()       // the callback passed to Blocking
	reads     int          // how often it was taken
	takeover  *time.Timer
	first     *request
	last      *request       // of the queue of finished requests
	arena     *buffer.Buffer // current, or nil
	arenas    int            // live ones
	free      []*request
}

// deadlines is the common interface of a net.Conn and a link.
type deadlines interface {
	SetReadDeadline(time.Time) error
	SetWriteDeadline(time.Time) error
}

func newConn(s *Server, nc net.Conn) (*conn, error) {
	raw, err := prepareSocket(nc)
	if err != nil {
		return nil, fmt.Errorf("nbd: %w", err)
	}
	link, err := newLink(raw)
	if err != nil {
		return nil, fmt.Errorf("nbd: %w", err)
	}
	c := &conn{
		srv: s, nc: nc, raw: raw, link: link, wait: nc, born: s.stall.Load(),
		wake:       make(chan struct{}, 1),
		writerDone: make(chan struct{}),
		ended:      make(chan struct{}),
		payloads:   share{pool: &s.direct.payloads, limit: s.cfg.ConnectionBytes, reserve: deviceWrite},
		replies:    share{pool: &s.direct.replies, limit: s.cfg.ConnectionBytes, reserve: chunkSize},
	}
	c.room.L = &c.mu
	c.reader.readable = c.readable
	c.sender.writable = c.writable
	return c, nil
}

// serve is the reader goroutine: handshake, transmission, closing.
func (c *conn) serve() {
	err := c.handshake()
	switch {
	case c.dev == nil:
		c.stop(err, true)
		c.closeSocket()
		c.over()
	case err != nil:
		close(c.writerDone)
		c.finish(err)
		c.over()
	default:
		c.relink()
		c.reader.age.fresh(c.srv.now())
		c.srv.running.Go(c.write)
		c.readOn(nil)
	}
}

// readOn does the reader's work until the connection ends, which it then
// closes, or until another goroutine has taken the role of reading. With an
// error it only closes.
func (c *conn) readOn(err error) {
	if err == nil {
		err = c.transmit()
	}
	if errors.Is(err, errTakenOver) {
		return
	}
	if c.reader.unsent {
		c.flush()
	}
	c.finish(err)
	c.over()
}

// relink takes the socket from the runtime's poller: from now on the link waits for it.
func (c *conn) relink() {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.nc.Close()
	c.wait = c.link
	if c.reason != nil {
		_ = c.link.SetReadDeadline(past())
	}
	if c.dead {
		_ = c.link.SetWriteDeadline(past())
	}
}

// closeSocket closes both descriptors of the socket. The link must not be in use.
func (c *conn) closeSocket() {
	_ = c.nc.Close()
	_ = c.link.Close()
}

// over is the last thing a connection does.
func (c *conn) over() {
	c.logEnd()
	c.srv.gone(c)
}

// end asks for an orderly end: finished requests are still answered. In the
// handshake there are none.
func (c *conn) end(reason error) { c.stop(reason, c.handshaking()) }

// abort asks for the end without further replies.
func (c *conn) abort(reason error) { c.stop(reason, true) }

func (c *conn) handshaking() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.slot == 0
}

// stop starts closing the connection, and wakes the goroutines that read or wait for bytes or
// requests. The first reason is kept. It does not block, and no FIN is sent before Disconnect has
// returned.
func (c *conn) stop(reason error, dead bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.halt(reason, dead)
}

// halt is stop with mu held.
func (c *conn) halt(reason error, dead bool) {
	if c.reason == nil {
		if reason == nil {
			reason = io.EOF
		}
		c.reason = reason
		close(c.ended)
		_ = c.wait.SetReadDeadline(past())
	}
	if dead && !c.dead {
		c.dead = true
		_ = c.wait.SetWriteDeadline(past())
		c.dropQueue()
	}
	c.payloads.close()
	c.replies.close()
	c.room.Broadcast()
}

// why is the reason for the end of the connection, nil while it lives.
func (c *conn) why() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reason
}

// finish ends the connection from its reader: see DESIGN.md, Closing.
func (c *conn) finish(reason error) {
	orderly := errors.Is(reason, io.EOF) || errors.Is(reason, errDisconnect) || errors.Is(reason, errShutdown)
	c.stop(reason, !orderly)
	c.reader.drop(c)
	if dev := c.settled(); dev != nil {
		dev.Disconnect()
	}
	c.status.wait()

	c.mu.Lock()
	if !c.dead {
		c.draining = true
		_ = c.wait.SetWriteDeadline(time.Now().Add(drainTime))
	}
	for c.inflight > 0 && !c.dead {
		c.room.Wait()
	}
	c.mu.Unlock()
	close(c.wake)
	<-c.writerDone
	c.mu.Lock()
	c.dead = true
	c.dropQueue()
	left := c.inflight
	c.retireArena()
	c.mu.Unlock()
	if left != 0 {
		panic(fmt.Sprintf("nbd: Disconnect returned with %d requests not completed", left))
	}
	c.closeSocket()
}

// drainTime bounds how long a closing connection waits for a client to take its last replies.
const drainTime = 5 * time.Second

// past is an expired deadline, which interrupts pending I/O.
func past() time.Time { return time.Unix(1, 0) }

func (c *conn) logEnd() {
	reason := c.why()
	attrs := []any{"volume_id", c.volume, "remote", c.nc.RemoteAddr().String(), "err", reason}
	switch {
	case errors.Is(reason, io.EOF), errors.Is(reason, errDisconnect), errors.Is(reason, errShutdown), errors.Is(reason, errAborted):
		c.srv.cfg.Log.Debug("connection closed", attrs...)
	default:
		c.srv.noisy(slog.LevelWarn, "connection closed", attrs...)
	}
}

// own finds the request that a Device hands back.
func (c *conn) own(r *block.Request) *request {
	if r.Stream != c {
		panic("nbd: a request was handed to a stream that does not own it")
	}
	return (*request)(unsafe.Pointer(r)) // a conn's block.Requests are all the first field of a request
}

// ReadBuffer implements block.Stream.
func (c *conn) ReadBuffer(br *block.Request) error {
	if c.TryReadBuffer(br) {
		return nil
	}
	// Replies that wait for the end of Submit hold the bytes that are waited for.
	c.mu.Lock()
	c.handReplies()
	c.mu.Unlock()
	r := c.own(br)
	weight := buffer.SizeOf(r.Length)
	if err := c.replies.take(weight); err != nil {
		return err
	}
	c.place(r, weight)
	return nil
}

// TryReadBuffer implements block.Stream.
func (c *conn) TryReadBuffer(br *block.Request) bool {
	r := c.own(br)
	if r.Data != nil { // a Device may restart a read
		return true
	}
	weight := buffer.SizeOf(r.Length)
	if !c.replies.try(weight) {
		return false
	}
	c.place(r, weight)
	return true
}

// place gives a read whose bytes were taken its memory. While Submit runs, a
// small read gets space in the arena behind the space of its header.
func (c *conn) place(r *request, weight int64) {
	n := int(r.Length)
	r.taken = weight
	if n <= maxSmall {
		c.mu.Lock()
		if c.gathering && c.reserve(r, c.slot+n) {
			r.Data = r.arena.Data[r.at+c.slot : r.at+c.slot+n : r.at+c.slot+n]
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
	}
	r.buf = c.srv.pools.Get(n)
	r.Data = r.buf.Data[:n:n]
}

// Complete implements block.Stream.
func (c *conn) Complete(br *block.Request) {
	r := c.own(br)
	if r.Op == block.OpRead && r.Err == nil && int64(len(r.Data)) != r.Length {
		panic("nbd: a read was completed without its data")
	}
	c.complete(r)
}

func (c *conn) complete(r *request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.submitted {
		c.release(1)
		if r.Err != nil && c.cameBack(r) {
			return
		}
	}
	short := r.Op != block.OpRead || r.Length <= maxSmall // a longer reply would delay the completing goroutine
	c.queue(r)
	if short && c.inflight == 1 && !c.gathering { // the client waits for nothing else, and a reply is sooner sent than the writer woken
		c.trySend(c.srv.now())
	} else {
		c.wakeWriter()
	}
}

// queue takes the reply to a finished request. Called with mu held.
func (c *conn) queue(r *request) {
	dropped := c.info.Resends && errors.Is(r.Err, block.ErrShutdown)
	if dropped && c.reason == nil { // the Device's Close is on its way, and an answer would be an error to the workload
		c.halt(r.Err, true)
	}
	if c.dead || dropped {
		c.observe(r, c.srv.now(), errShutdown)
		c.recycle(r)
		return
	}
	r.next = nil
	if c.first == nil {
		c.first = r
	} else {
		c.last.next = r
	}
	c.last = r
}

// wakeWriter gives the sender role to the writer if replies are queued and no other goroutine will
// send them. Called with mu held. The channel has room, because only the goroutine that assigns the
// role sends on it.
func (c *conn) wakeWriter() {
	if c.first != nil && !c.sending && !c.gathering {
		c.sending = true
		c.wake <- struct{}{}
	}
}

// handReplies stops gathering and passes finished requests to the writer. Called with mu held.
func (c *conn) handReplies() {
	c.gathering = false
	c.wakeWriter()
}

// observe tells the Observer that a request is done. Called with mu held.
func (c *conn) observe(r *request, now time.Duration, err error) {
	if r.observed {
		r.observed = false
		c.observer.Finished(r.Op, r.Length, now-time.Duration(r.Start), err)
	}
}

// dropQueue recycles finished requests without replying. Called with mu held.
func (c *conn) dropQueue() {
	now := c.srv.now()
	for c.first != nil {
		r := c.first
		c.first = r.next
		c.observe(r, now, errShutdown)
		c.recycle(r)
	}
	c.last = nil
}

// releaseMemory takes back a request's buffers and budget. Called with mu held.
func (c *conn) releaseMemory(r *request) {
	if r.buf != nil {
		c.srv.pools.Put(r.buf)
	}
	if r.arena != nil {
		c.releaseArena(r.arena)
	}
	if r.taken > 0 {
		if r.Op == block.OpWrite {
			c.payloads.put(r.taken)
		} else {
			c.replies.put(r.taken)
		}
	}
	r.buf, r.arena, r.taken, r.Data = nil, nil, 0, nil
}

// recycle releases a request and its resources. Called with mu held.
func (c *conn) recycle(r *request) {
	c.releaseMemory(r)
	*r = request{}
	if len(c.free) < maxSpare {
		c.free = append(c.free, r)
	} else {
		c.srv.requests.Put(r)
	}
	c.inflight--
	c.room.Broadcast() // cheap without waiters
}
