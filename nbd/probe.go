package nbd

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/wire"
)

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
