package nbd

import (
	"errors"
	"io"
	"sync"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// This file is a connection's side of an event loop. See LOOPS.md.

const (
	// maxShallow is the most requests in flight of a connection that a loop reads. A deeper queue
	// makes batches of its own.
	maxShallow = 8
	// maxTurn is the amount of input, in bytes, that ends a membership. One read can return more,
	// also with TLS, so a read that returns less has emptied the socket.
	maxTurn = 96 << 10
	// partTime is how long a loop waits for the rest of a request. The reader then enforces
	// StallTimeout.
	partTime = 100 * time.Millisecond
	// joinAfter is how many shallow requests in a row make a connection join. Joining and leaving cost
	// more than a request.
	joinAfter = 2 * maxShallow
)

// membership lends a connection's reader role to a loop, while the reader goroutine sleeps.
type membership struct {
	hash uint64 // of the volume; set before the transmission phase

	mu     sync.Mutex  // the poller holds it during the connection's turn
	poller *poller     // nil unless the role is lent
	wake   *time.Timer // wakes the reader goroutine
	among  int32       // the number of loops in use when the poller's loop was last selected
	inPart bool        // wake is set to partTime
	leaves bool        // the input of this turn needs the reader goroutine
}

// countShallow counts a batch that is about to be submitted towards joinAfter.
func (rd *reader) countShallow(inflight int) {
	rd.shallow = min(rd.shallow+len(rd.batch), joinAfter)
	if inflight > maxShallow || rd.bytes > maxSmall {
		rd.shallow = 0
	}
}

// suitsLoop reports whether a connection without input should wait in its loop.
func (c *conn) suitsLoop() bool {
	if rd := &c.reader; rd.shallow < joinAfter || !c.srv.crowd.present(rd.readAt) {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.loopDevice() != nil
}

// loopDevice returns nil during a handover, or if a loop may not call the Device. Called with mu held.
func (c *conn) loopDevice() block.LoopDevice {
	if c.dev == nil {
		return nil
	}
	return c.dev.ForLoops()
}

// sleepInLoop lets the loop read the connection until that would block, or the connection ends.
// Parsed requests may then be left in the batch, and others in the read buffer. If the system lacks
// the resources, it returns at once.
func (c *conn) sleepInLoop() {
	m := &c.member
	c.reader.shallow = 0
	among := c.srv.loops.used.Load()
	l := c.srv.loops.pick(m.hash, among)
	p, err := l.join(c)
	if err != nil {
		return
	}
	defer l.leave(c)
	m.mu.Lock()
	defer m.mu.Unlock()
	if p.epoll.control(unix.EPOLL_CTL_ADD, c.link.fd, unix.EPOLLIN) != nil {
		return
	}
	m.poller, m.among, m.inPart, m.wake = p, among, false, time.NewTimer(time.Hour)
	m.wake.Stop()
	m.mu.Unlock()
	select {
	case <-m.wake.C:
	case <-c.ended:
	}
	m.mu.Lock()
	c.endMembership()
}

// endMembership returns the reader role to the reader goroutine. Called with member.mu held.
func (c *conn) endMembership() {
	if m := &c.member; m.poller != nil {
		_ = m.poller.epoll.control(unix.EPOLL_CTL_DEL, c.link.fd, 0) // both descriptors are open
		m.poller = nil
		m.wake.Reset(0)
	}
}

// beginTurn takes the reader role until endTurn, unless the connection has left.
func (c *conn) beginTurn(p *poller) bool {
	c.member.mu.Lock()
	if c.member.poller != p {
		c.member.mu.Unlock()
		return false
	}
	return true
}

// readTurn reads the socket once, and parses the requests that need no waiting. The input has
// arrived after since.
func (c *conn) readTurn(since, now time.Duration) {
	rd, m := &c.reader, &c.member
	if rd.in == nil {
		rd.in = c.srv.pools.Get(chunkSize)
	}
	n, err := c.recv(uintptr(c.link.fd))
	switch {
	case errors.Is(err, unix.EAGAIN), errors.Is(err, unix.EINTR):
	case err != nil:
		rd.err = err
	case n == 0:
		rd.err = io.EOF
	default:
		rd.w += n
	}
	rd.readAt = now
	rd.age.fresh(since)
	m.leaves = rd.err != nil || rd.w >= maxTurn || c.tlsEnded() || !c.parseShallow()
	if rd.compact(); rd.w == 0 { // the next connection gets the same buffer, which is in the CPU's cache
		c.releaseReadBuffer()
	}
}

// parseShallow adds the complete requests in the read buffer to the batch. It returns false if it
// has met one that needs the reader goroutine.
func (c *conn) parseShallow() bool {
	for rd := &c.reader; rd.w-rd.r >= wire.RequestSize; {
		input := rd.in.Data[rd.r:rd.w]
		h, ok := wire.ParseRequest(input)
		if !ok || len(rd.batch) == maxShallow || h.Length > maxSmall || h.Command == wire.CmdBlockStatus {
			return false
		}
		if !inside(h, c.size) || c.check(h) != nil { // beyond that size, check may block
			return false
		}
		if h.Command != protocol.TRANSMISSION_TYPE_REQUEST_WRITE {
			c.accept(c.requestFor(h), h, opOf(h.Command))
			rd.r += wire.RequestSize
			continue
		}
		payload := input[wire.RequestSize:]
		if len(payload) < int(h.Length) {
			break
		}
		taken, ok := c.memory.Payloads.Try(buffer.SizeOf(int64(h.Length)))
		if !ok {
			return false
		}
		r := c.requestFor(h)
		c.placePayload(r, int(h.Length), taken)
		rd.r += wire.RequestSize + copy(r.Data, payload)
		c.accept(r, h, block.OpWrite)
	}
	return true
}

// endTurn submits what readTurn has parsed, or leaves it to the reader goroutine. stalled says that
// the process may have been suspended.
func (c *conn) endTurn(in *round.Round, stalled bool) {
	rd, m := &c.reader, &c.member
	defer m.mu.Unlock()
	if stalled && c.lostToStall() {
		c.abort(errStalled)
	}
	late := c.srv.now()-rd.age.since > holdUpLimit
	if late && c.timesOut() {
		c.abort(errHeldUp)
	}
	inPart, progress := rd.w > 0 || c.heldByTLS() > 0, len(rd.batch) > 0
	if late || m.leaves || !c.srv.crowd.present(rd.readAt) || c.changesLoop() || !c.submitIn(in, inPart) {
		c.endMembership()
		return
	}
	switch {
	case inPart && (progress || !m.inPart):
		m.wake.Reset(partTime)
	case !inPart && m.inPart:
		m.wake.Stop()
	}
	m.inPart = inPart
}

// changesLoop reports whether the member's volume now belongs to another loop. Called with
// member.mu held.
func (c *conn) changesLoop() bool {
	m, among := &c.member, c.srv.loops.used.Load()
	if among == m.among {
		return false
	}
	m.among = among
	return c.srv.loops.pick(m.hash, among) != m.poller.loop
}

// submitIn passes the batch to the Device. If it returns false, it has done nothing.
func (c *conn) submitIn(in *round.Round, inPart bool) bool {
	rd := &c.reader
	c.mu.Lock()
	dev := c.loopDevice()
	if dev == nil || c.reason != nil || c.moving.active || c.needsProbe(rd.batch) ||
		c.srv.cfg.Fault.Armed(faultpoint.NBDParse, c.volume) || c.inflight+len(rd.batch) > min(maxShallow, c.srv.cfg.MaxRequests) {
		c.mu.Unlock()
		return false
	}
	c.idle = !inPart
	c.inflight += len(rd.batch)
	device := c.lend(rd.batch)
	c.mu.Unlock()
	if len(rd.batch) > 0 {
		if c.observer != nil {
			c.observer.Started(len(rd.batch))
		}
		dev.SubmitIn(in, rd.batch)
	}
	c.used(device)
	clear(rd.batch)
	rd.batch = rd.batch[:0]
	return true
}
