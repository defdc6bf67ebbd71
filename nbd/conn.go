package nbd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// request is a block.Request with the state needed to reply.
type request struct {
	block.Request // must be first: Complete casts its address
	next          *request
	command       uint16
	reqOne        bool
	observed      bool   // passed validation and was reported to the Observer
	submitted     bool   // passed to a Device, which completes it
	turn          uint64 // sequence number in submission order
	probe         bool   // it stands for one byte of the next reply; see failover.go
	early         int    // bytes of the reply that probes have sent before

	buf   *buffer.Buffer            // pooled payload, read data or status descriptors, or nil
	arena *buffer.Buffer            // holds the reply header and a small read's data, or nil
	at    int                       // offset in arena
	head  [wire.OffsetDataSize]byte // the header, if no arena had room
	taken budget.Grant              // the memory of its payload or read data
	loan
}

// conn is one client connection. The reader goroutine owns all fields that mu does not guard.
type conn struct {
	acceptedAt time.Time

	srv *Server
	nc  net.Conn
	raw syscall.RawConn // used during the handshake
	// Used in the transmission phase. It is created before a Device is opened, so that a shortage
	// of descriptors cannot cost an open Device.
	link   *link
	wait   deadlines // nc, then link; guarded by mu
	stall  uint64    // the stall number at accept; a plain connection's reader renews it
	volume string    // the export name without its token, for logs and fault points

	// Set by the handshake.
	entry      *socket.Entry   // with the Guard of clients, or that of relays
	secured    *socket.TLSConn // nil without TLS
	relayed    bool            // the peer is a relay
	patient    bool            // the client sent PATIENT; see failover.go
	client     net.Addr        // the relay's client, unless it is on the relay's host
	export     string          // kept for reopening; contains a token
	observer   Observer        // or nil; it outlasts the Devices
	unobserve  func()          // releases observer
	size       int64           // as last reported by the Device
	info       block.Info
	plain      atomic.Bool // it is in transmission, and its client does not resend
	structured bool
	allocation bool // base:allocation was negotiated
	slot       int  // header size of a read reply; 0 during the handshake

	memory  *budget.Conn           // nil until an export is open
	overrun atomic.Pointer[func()] // see Limit; nil without limits

	reader reader // owned by the goroutine with the reader role
	member membership
	sender sender
	status statusQueue

	// Passes the sender role to the writer. Capacity 1; send only with mu held.
	wake       chan struct{}
	writerDone chan struct{}

	mu        sync.Mutex
	room      sync.Cond // on mu: a request was recycled, or closing has begun
	idle      bool      // the reader awaits the client with no partial request
	draining  bool      // the last write deadline is set
	parting   bool      // the reader is in awaitRequests, or past it
	shutdown  bool      // Shutdown has asked it to end, whatever the first reason was
	reason    error     // why the connection ends; nil while it lives
	ended     chan struct{}
	dead      bool         // no further replies are sent
	gathering bool         // in Submit, or reader.unsent: the reader will send new replies
	sending   bool         // a goroutine has the sender role
	inflight  int          // requests not recycled
	dev       block.Device // nil if none is open
	busy      int          // outstanding calls and requests on dev
	lent      lent         // see abandon.go
	moving    moveState    // see handover.go
	failover  failover     // see failover.go
	role      readerRole   // see reader_handoff.go
	early     int          // bytes of the next reply to be queued that probes have taken
	first     *request
	last      *request // tail of the queue of finished requests
	arenas    arenas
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
		srv: s, nc: nc, raw: raw, link: link, wait: nc, stall: s.stall.Load(),
		wake:       make(chan struct{}, 1),
		writerDone: make(chan struct{}),
		ended:      make(chan struct{}),
	}
	c.room.L = &c.mu
	c.reader.readable = c.readable
	c.sender.writable = c.writable
	return c, nil
}

// serve is the reader goroutine: handshake, transmission, closing.
func (c *conn) serve() {
	// The Guard sends no early FIN by closing nc, because the link has its own descriptor.
	c.entry = c.clientGuard().Track(c.nc)
	c.entry.OnClose(c.abort)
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
		c.member.hash = xxhash.Sum64String(c.volume)
		c.plain.Store(c.waitsThroughStalls())
		c.reader.age.fresh(c.srv.now())
		c.srv.running.Go(c.write)
		c.readOn(nil)
	}
}

// readOn reads requests until the connection ends, and then closes it. It returns early if another
// goroutine takes over the reader role. If err is not nil, it only closes.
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

// relink removes the socket from the runtime's poller. All later waits use the link.
func (c *conn) relink() {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.nc.Close()
	c.wait = c.link
	if c.usesTLS() {
		c.secured.Rebind(rawSocket(c.link.fd))
	}
	if c.reason != nil {
		_ = c.link.SetReadDeadline(past())
	}
	if c.dead {
		_ = c.link.SetWriteDeadline(past())
	}
}

// closeSocket closes both descriptors of the socket. The link must not be in use.
func (c *conn) closeSocket() {
	if c.memory != nil { // first, because the budget watches the socket
		c.memory.Leave()
	}
	_ = c.nc.Close()
	_ = c.link.Close()
}

// over logs and unregisters a closed connection.
func (c *conn) over() {
	if c.observer != nil {
		c.unobserve()
	}
	c.entry.Leave()
	c.logEnd()
	c.srv.gone(c)
}

// end starts a graceful close, which still answers finished requests. During the handshake there
// are none, so it aborts.
func (c *conn) end(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.halt(reason, c.slot == 0)
}

// abort starts closing without sending further replies.
func (c *conn) abort(reason error) { c.stop(reason, true) }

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
		c.reason = cmp.Or(reason, io.EOF)
		close(c.ended)
		if c.memory != nil {
			c.memory.Retire()
		}
		_ = c.wait.SetReadDeadline(past())
	}
	c.shutdown = c.shutdown || errors.Is(reason, errShutdown)
	if dead && !c.dead {
		c.dead = true
		_ = c.wait.SetWriteDeadline(past())
		c.dropQueue()
	}
	c.room.Broadcast()
}

// why returns the reason for closing the connection, or nil while it is open.
func (c *conn) why() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reason
}

// finish ends the connection from its reader: see DESIGN.md, Closing.
func (c *conn) finish(reason error) {
	orderly := errors.Is(reason, io.EOF) || errors.Is(reason, errDisconnect) || errors.Is(reason, errShutdown)
	c.stop(reason, !orderly)
	c.dropInput()
	if dev := c.finalDevice(); dev != nil {
		dev.Disconnect()
	}
	c.status.done.Wait()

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
	c.arenas.retire()
	c.mu.Unlock()
	if left != 0 {
		panic(fmt.Sprintf("nbd: Disconnect returned with %d requests not completed", left))
	}
	if c.usesTLS() && errors.Is(reason, errDisconnect) {
		c.endTLS()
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

// own returns the request that embeds r.
func (c *conn) own(r *block.Request) *request {
	if r.Stream != c {
		panic("nbd: a request was handed to a stream that does not own it")
	}
	// Every block.Request of a conn is the first field of a request.
	return (*request)(unsafe.Pointer(r))
}

// ReadBuffer implements block.Stream.
func (c *conn) ReadBuffer(br *block.Request) error {
	if c.TryReadBuffer(br) {
		return nil
	}
	// Send the gathered replies first, because they may hold the memory that this read needs.
	c.mu.Lock()
	c.handReplies()
	c.mu.Unlock()
	r := c.own(br)
	taken, err := await(&c.memory.Replies, buffer.SizeOf(r.Length))
	if err == nil && !c.place(r, taken) {
		return errAbandoned
	}
	return err
}

// TryReadBuffer implements block.Stream.
func (c *conn) TryReadBuffer(br *block.Request) bool {
	r := c.own(br)
	if r.Data != nil { // a Device may restart a read
		return true
	}
	taken, ok := c.memory.Replies.Try(buffer.SizeOf(r.Length))
	return ok && c.place(r, taken)
}

// place assigns memory to a read that has acquired its budget. During Submit, a small read gets
// arena space directly after its header. An abandoned read gets nothing: its copy needs the budget.
func (c *conn) place(r *request, taken budget.Grant) bool {
	n := int(r.Length)
	c.mu.Lock()
	if r.abandoned {
		c.mu.Unlock()
		taken.Cancel()
		return false
	}
	r.taken = taken
	inArena := n <= maxSmall && c.gathering && c.arenas.reserve(r, c.slot+n)
	c.mu.Unlock()
	if inArena {
		r.Data = r.arena.Data[r.at+c.slot : r.at+c.slot+n : r.at+c.slot+n]
		return true
	}
	r.buf = c.srv.pools.Get(n)
	r.Data = r.buf.Data[:n:n]
	return true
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
	if r.abandoned {
		c.releaseMemory(r)
		return
	}
	if r.submitted {
		c.takeBack(r)
		if r.Err != nil && c.cameBack(r) {
			return
		}
	}
	if r.Op == block.OpWrite {
		// A client that is blocked sending may read no reply, so no payload must wait for one.
		c.releaseMemory(r)
	}
	// A longer reply would delay the completing goroutine.
	short := r.Op != block.OpRead || r.Length <= maxSmall
	c.queue(r)
	if short && c.inflight == 1 && !c.gathering {
		// This is the client's only request, and sending the reply is faster than waking the
		// writer.
		c.trySend(c.srv.now())
	} else {
		c.wakeWriter()
	}
}

// queue enqueues the reply to a finished request. Called with mu held.
func (c *conn) queue(r *request) {
	dropped := c.info.Resends && errors.Is(r.Err, block.ErrShutdown)
	if dropped && c.reason == nil {
		// The Device is about to call Close. A reply would reach the workload as an I/O error.
		c.halt(r.Err, true)
	}
	if c.dead || dropped {
		c.observe(r, c.srv.now(), errShutdown)
		c.recycle(r)
		return
	}
	if r.early, c.early = c.early, 0; r.probe {
		c.early = r.early + 1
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
		c.arenas.release(r.arena, c.idle)
	}
	r.taken.Release()
	r.buf, r.arena, r.Data = nil, nil, nil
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
