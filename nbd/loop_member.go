package nbd

import (
	"errors"
	"io"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/loop"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// This file is a connection's side of an event loop. See "Event loops" in DESIGN.md.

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
	key    loop.Key // of the volume; set before the transmission phase
	seat   loop.Seat
	inPart bool // the seat ends after partTime; owned by the reader role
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
	c.reader.shallow, m.inPart = 0, false
	m.seat.Lend(c.srv.cfg.Loops.For(m.key), rawSocket(c.link.fd), c, c.ended)
}

// readTurn reads the socket once, and parses the requests that need no waiting. The input has arrived
// after since. readTurn returns false if the input needs the reader goroutine.
func (c *conn) readTurn(since time.Duration) bool {
	rd := &c.reader
	rd.readAt = c.srv.now()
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
	rd.age.fresh(since)
	shallow := rd.err == nil && rd.w < maxTurn && !c.tlsEnded() && c.parseShallow()
	if rd.compact(); rd.w == 0 { // the next connection gets the same buffer, which is in the CPU's cache
		c.releaseReadBuffer()
	}
	return shallow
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

// Turn implements loop.Member: it submits the new requests, or leaves them to the reader goroutine.
func (c *conn) Turn(in *loop.Round) bool {
	rd, m := &c.reader, &c.member
	shallow := c.readTurn(in.Since)
	if c.lostToStall() {
		c.abort(errStalled)
	}
	late := c.srv.now()-rd.age.since > holdUpLimit
	if late && c.timesOut() {
		c.abort(errHeldUp)
	}
	inPart, progress := rd.w > 0 || c.heldByTLS() > 0, len(rd.batch) > 0
	if late || !shallow || !c.srv.crowd.present(rd.readAt) || c.srv.cfg.Loops.For(m.key) != in.Loop || !c.submitIn(in, inPart) {
		return false
	}
	switch {
	case inPart && (progress || !m.inPart):
		m.seat.EndAfter(partTime)
	case !inPart && m.inPart:
		m.seat.Stay()
	}
	m.inPart = inPart
	return true
}

// submitIn passes the batch to the Device. If it returns false, it has done nothing.
func (c *conn) submitIn(in *loop.Round, inPart bool) bool {
	rd := &c.reader
	c.mu.Lock()
	dev := c.loopDevice()
	if dev == nil || c.reason != nil || c.moving.active || c.needsProbe(rd.batch) ||
		c.srv.cfg.Fault.Armed(faultpoint.NBDParse, c.volume) || c.inflight+len(rd.batch) > min(maxShallow, c.srv.cfg.MaxRequests) {
		c.mu.Unlock()
		return false
	}
	c.idle, c.inLoop = !inPart, true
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
