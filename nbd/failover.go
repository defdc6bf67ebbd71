package nbd

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/resend"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// A plain client's connection outlives the failure of its primary: see RELAY.md, Failover. The
// mover (handover.go) reopens the volume and resends; this file decides when that is safe.

// failover is a connection's state across primaries, guarded by its mu.
type failover struct {
	attempt   block.Attempt // the latest; on a relayed connection, the one in the RELAY option
	declined  bool          // the client fails over by itself
	resumable bool          // the latest Device answered an attempt, so its requests may be resent
	cause     error         // why that Device failed; nil if it works, or was handed over in order
	guard     resend.Guard  // of a plain client
}

// NextAttempt implements block.Stream.
func (c *conn) NextAttempt() block.Attempt {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := &c.failover
	switch {
	case c.relayed: // the relay numbers the attempts
		return f.attempt
	case f.attempt.Number == 0:
		f.attempt.Stream = block.NewUUID()
	}
	f.attempt.Number++
	return f.attempt
}

// mayContinue fails if a plain client's queued writes must not be sent to a reopened Device.
func (c *conn) mayContinue(info block.Info) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.info.Resends {
		return nil
	}
	now := c.srv.now()
	oldestWrite := now
	for _, r := range c.moving.waiting {
		if r.Op.Mutates() {
			oldestWrite = min(oldestWrite, time.Duration(r.Start))
		}
	}
	return c.failover.guard.Reopen(info, now, oldestWrite, c.failover.cause != nil)
}

// adopt records how a Device was opened. Only an answered attempt makes a stream resumable.
func (c *conn) adopt(served block.Served) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := &c.failover; !c.relayed && !served.IsZero() {
		f.attempt.Last, f.resumable, f.cause = served, !f.declined, nil
	}
}

// Close implements block.Stream.
func (c *conn) Close(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reason != nil || !c.failover.resumable || !errors.Is(reason, block.ErrUnavailable) {
		c.halt(reason, true)
		return
	}
	c.failover.cause = reason
	if c.transmitting() { // otherwise the first request comes back and starts the mover
		c.startMove()
	}
}

// interrupted reports whether a request's error means that its Device failed and the request is to
// be resent. The Device's Close may come later. Called with mu held.
func (c *conn) interrupted(err error) bool {
	f := &c.failover
	if !f.resumable || !errors.Is(err, block.ErrShutdown) {
		return false
	}
	if f.cause == nil {
		f.cause = err
	}
	return true
}

// transmitting reports whether the handshake is over. Called with mu held.
func (c *conn) transmitting() bool { return c.wait == c.link }

// relayResumes reports whether the peer is a relay that is reopening a stream.
func (c *conn) relayResumes() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.relayed && !c.failover.attempt.Last.IsZero()
}

// keepalives tells relays with unanswered requests that this server is slow, not dead. It is not
// part of the heartbeat, which must never wait for a connection's lock.
func (s *Server) keepalives() {
	for _, c := range s.snapshot() {
		c.keepalive()
	}
}

func (c *conn) keepalive() {
	c.mu.Lock()
	defer c.mu.Unlock()
	expected := c.relayed && (c.failover.attempt.Number > 0 || c.patient) && c.transmitting()
	owesReply := c.inflight > 0 || !c.idle
	if expected && owesReply && c.reason == nil && c.first == nil && !c.sending {
		c.notify(nil)
	}
}

// failedDevice fails every request. It serves a connection whose cache epoch is over: if the
// connection were closed instead, a client that reconnects by itself would not learn of the loss.
type failedDevice struct {
	info block.Info
	err  error
}

// Info implements block.Device.
func (d failedDevice) Info() block.Info { return d.info }

// Submit implements block.Device.
func (d failedDevice) Submit(batch []*block.Request) {
	for _, r := range batch {
		r.Err = d.err
		r.Stream.Complete(r)
	}
}

// ForLoops implements block.Device.
func (failedDevice) ForLoops() block.LoopDevice { return nil }

// Status implements block.Device.
func (d failedDevice) Status(dst []block.Status, _, _ int64, _ int) ([]block.Status, error) {
	return dst, d.err
}

// Disconnect implements block.Device.
func (failedDevice) Disconnect() {}

// A patient client has a numbered session, and resends only in a newer one. The primary fences older
// sessions, so no clock is needed. See "Patient clients" in RELAY.md.

var (
	errMayBeSuperseded = fmt.Errorf("%w: a primary in between may have served a newer session, so the client must reconnect", block.ErrStale)
	errPayloadDropped  = fmt.Errorf("%w: the volume has moved, and the client must reconnect to send a write again", block.ErrShutdown)
)

// Patient implements block.Client.
func (c *conn) Patient() bool { return c.patient }

// DropPayload implements block.Stream.
func (c *conn) DropPayload(write *block.Request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.releaseMemory(c.own(write))
}

// timesOut reports whether the client resends a request merely because it is late.
func (c *conn) timesOut() bool { return c.info.Resends && !c.patient }

// continueIn records the term of a reopened Device. It fails if a patient client may have resent
// its requests in a newer session that this Device's primary has never seen.
func (c *conn) continueIn(next block.Term) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	last, handedOver := c.moving.term, c.moving.handedOver
	c.moving.term, c.moving.handedOver = next, false
	if !c.patient || !c.info.Resends || next.Generation == last.Generation || handedOver && next.Follows == last.Generation {
		return nil
	}
	return errMayBeSuperseded
}

// A probe shows that a plain client still holds its connection: a closed socket answers data with a
// reset. NBD has no unsolicited message, so a probe is the next byte of the reply that the client
// awaits. See "Abandoned connections" in RELAY.md.

const (
	// maxEarly is the number of bytes that all replies of one form begin with: the magic, and then the
	// flags of a chunk or the high bytes of an error.
	maxEarly = 6
	// firstEarly is the length of the first probe for a reply. Linux acknowledges two small segments at
	// once, but delays its acknowledgement of one by 40 ms.
	firstEarly = 2

	// The pause between two looks for the acknowledgement grows with the wait.
	minProbePause, maxProbePause = 50 * time.Microsecond, 50 * time.Millisecond
)

var (
	errAbandonedByClient = errors.New("nbd: the client has given up this connection; its unanswered writes are dropped")
	errNoProbeLeft       = fmt.Errorf("%w: the volume was reopened too often while no request was answered, so the client must reconnect",
		block.ErrStale)
)

// needsProbe reports whether a batch must wait for a probe. Called with mu held.
func (c *conn) needsProbe(batch []*block.Request) bool {
	return c.failover.guard.InDoubt() && slices.ContainsFunc(batch, func(r *block.Request) bool { return r.Op.Mutates() })
}

// probe returns when the client is confirmed, the connection is closing, or the Device must be
// replaced. The mover calls it with mu held, which it releases while waiting.
func (c *conn) probe() {
	if c.early == maxEarly {
		c.halt(errNoProbeLeft, true)
		return
	}
	for range max(firstEarly-c.early, 1) {
		c.sendEarly()
	}
	for began := c.srv.now(); c.reason == nil && !c.moving.again; {
		if c.first == nil && !c.sending {
			switch delivered, err := c.delivered(); {
			case err != nil:
				c.halt(err, true)
				return
			case delivered:
				c.failover.guard.Confirm()
				return
			}
		}
		c.mu.Unlock()
		time.Sleep(min(max((c.srv.now()-began)/4, minProbePause), maxProbePause))
		c.mu.Lock()
	}
}

// sendEarly sends one byte of the next reply. Called with mu held, which it releases while sending.
func (c *conn) sendEarly() {
	r := c.srv.requests.Get().(*request)
	r.Stream, r.command, r.probe = c, wire.CmdFlush, true // the reply to a FLUSH has no data
	c.inflight++
	c.queue(r)
	c.trySend(c.srv.now())
}

// delivered reports whether the client's socket has accepted everything that was written to it.
func (c *conn) delivered() (bool, error) {
	if _, local := c.nc.(*net.UnixConn); local { // a write fails if the client has closed its socket
		return true, nil
	}
	// A client that has only shut down its sending side still awaits its replies.
	if polled(uintptr(c.link.fd), 0) {
		return false, errAbandonedByClient
	}
	unacknowledged, err := unix.IoctlGetInt(c.link.fd, unix.SIOCOUTQ)
	if err != nil {
		return false, fmt.Errorf("nbd: probe the client: %w", err)
	}
	return unacknowledged == 0, nil
}
