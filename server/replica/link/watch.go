package link

import (
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/tcpwatch"
)

// The client's watchdog. See "Failure detection" in DESIGN.md.

const (
	tickTime = 250 * time.Millisecond
	// maxSilence is how many consecutive ticks may pass without input while a reply is due. It
	// counts ticks instead of elapsed time, so that a suspended process does not blame its peer.
	maxSilence = 6
	// maxStarved is how many ticks (30 s) one connection may be silent while the server answers on
	// others.
	maxStarved = 120
	// maxHandshaking is how many ticks (5 s) the TLS handshake of a live link may take. No ping can
	// pass it, and each side may wait to learn the other's key.
	maxHandshaking = 20
	// starvedAfter is more ticks than a hung disk can keep a connection silent; see signTime.
	starvedAfter = 4
)

// watch detects a dead connection while a reply is due. Its fields are guarded by the Client's mu.
type watch struct {
	timer       *time.Timer
	watching    bool   // the timer is set
	silence     int    // ticks without input or other progress on this connection
	peerSilence int    // ticks without input on any connection to the server
	peerReads   uint64 // input.peer at the last tick
	ping        bool   // to be sent
	handshaking bool   // the reader is in a TLS handshake

	socket tcpwatch.Sample // at the last tick
	queued bool            // the last tick found requests or replies waiting for a full path
}

// expect starts the watchdog unless it is running. Called with mu held.
func (c *Client) expect() {
	if !c.watching {
		c.watching, c.silence, c.peerSilence, c.peerReads = true, 0, 0, c.in.peer.Load()
		c.in.heard.Store(false)
		c.timer.Reset(tickTime)
	}
}

// tick sends a ping after one tick without input, and closes a connection that is dead.
func (c *Client) tick() {
	c.mu.Lock()
	heard := c.in.heard.Swap(false)
	dead := c.observe(heard, tcpwatch.Of(c.conn))
	switch {
	case c.broken != nil || dead:
	case c.pending == 0:
		c.watching, c.queued, c.socket = false, false, tcpwatch.Sample{}
		c.ops, c.free = nil, nil // free an idle connection's memory
	default:
		c.ping = !heard
		c.wakeSender()
		c.timer.Reset(tickTime)
	}
	c.backlogged.Store(c.queued)
	c.mu.Unlock()
	if dead {
		c.fail(errSilent)
	}
	c.renewKeys()
}

// observe takes one tick's evidence, and reports whether the connection is dead. Acknowledgements
// do not keep a server alive, because the kernel of a frozen process sends them too. Called with mu
// held.
func (c *Client) observe(heard bool, now tcpwatch.Sample) (dead bool) {
	moved := now.MovedSince(c.socket) || heard && c.inLongReply.Load()
	if c.silence++; heard || moved {
		c.silence = 0
	}
	c.peerSilence++
	if reads := c.in.peer.Load(); reads != c.peerReads {
		c.peerSilence, c.peerReads = 0, reads
	}
	full := c.peer.path.full(moved)
	pingIsLate := c.silence >= 2 // it, or the replies ahead of its own, may have been dropped
	c.socket, c.queued = now, moved || full && (now.WaitsForPath || !now.Backlog && pingIsLate)
	limit := maxSilence
	if c.handshaking {
		limit = maxHandshaking
	}
	return c.peerSilence >= limit || c.silence >= maxStarved || c.silence >= maxSilence && now.LosesPackets && !full
}

// Congested reports whether the replica is working off a backlog: on its disk, on the network, or in
// a server that answers on other connections and has not got round to this one.
func (c *Client) Congested() bool {
	if ch := c.channel.Load(); ch != nil && ch.congested() {
		return true
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.overloaded()
}

// overloaded is Congested for this connection alone. Called with mu held.
func (c *Client) overloaded() bool {
	return c.watching && c.broken == nil &&
		(c.congested.Load() || c.queued || c.silence >= starvedAfter && c.peerSilence < c.silence)
}

// Standstill returns 0, because only the server of a disk can probe it.
func (c *Client) Standstill() time.Duration { return 0 }

// Shared reports whether several volumes were using the replica's disk at the last reply.
func (c *Client) Shared() bool { return c.shared.Load() }

// path is what the connections to one server know of the network between them.
type path struct {
	mu      sync.Mutex
	movedAt time.Time
}

// full notes whether a connection's backlog has moved, and reports whether any has lately. A full
// path drops packets, and may starve single connections for seconds.
func (p *path) full(moved bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if moved {
		p.movedAt = time.Now()
	}
	return time.Since(p.movedAt) < maxSilence*tickTime
}
