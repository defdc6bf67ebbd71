package link

import (
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
)

// The client's watchdog. See "Failure detection" in DESIGN.md.

const (
	// maxSilence is how long a server may send nothing on any connection while a reply is due.
	maxSilence = 1500 * time.Millisecond
	// maxStarved is how long one connection may be silent while the server answers on others.
	maxStarved = 30 * time.Second
	// maxHandshaking is how long the TLS handshake of a live link may take. No ping can pass it, and
	// each side may wait to learn the other's key.
	maxHandshaking = 5 * time.Second
	// starvedAfter is longer than a hung disk can keep a connection silent; see signTime.
	starvedAfter = time.Second
)

// watch detects a dead connection while a reply is due. Its fields are guarded by the Client's mu.
type watch struct {
	timer       *time.Timer
	watching    bool        // the timer is set
	silence     stall.Timer // without input or other progress on this connection
	peerSilence stall.Timer // without input on any connection to the server
	ping        bool        // to be sent
	handshaking bool        // the reader is in a TLS handshake

	socket stall.Sample // at the last tick
	queued bool         // the last tick found requests or replies waiting for a full path
}

// expect starts the watchdog unless it is running. Called with mu held.
func (c *Client) expect() {
	if !c.watching {
		c.watching = true
		c.peerSilence.Follow(c.in.peer.Load()) // earlier input is no progress
		c.resetSilence()
		c.in.heard.Store(false)
		c.timer.Reset(stall.Tick)
	}
}

func (w *watch) resetSilence() {
	w.silence.Reset()
	w.peerSilence.Reset()
}

// tick sends a ping after one tick without input, and closes a connection that is dead.
func (c *Client) tick() {
	c.mu.Lock()
	heard := c.in.heard.Swap(false)
	dead := c.observe(heard, stall.SampleOf(c.conn))
	switch {
	case c.broken != nil || dead:
	case c.pending == 0:
		c.watching, c.queued, c.socket = false, false, stall.Sample{}
		c.ops, c.free = nil, nil // free an idle connection's memory
	default:
		c.ping = !heard
		c.wakeSender()
		c.timer.Reset(stall.Tick)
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
func (c *Client) observe(heard bool, now stall.Sample) (dead bool) {
	moved := now.MovedSince(c.socket) || heard && c.inLongReply.Load()
	c.silence.Observe(heard || moved)
	c.peerSilence.Follow(c.in.peer.Load())
	silence := c.silence.Elapsed()
	full := c.peer.path.full(moved)
	pingIsLate := silence >= 2*stall.Tick // it, or the replies ahead of its own, may have been dropped
	c.socket, c.queued = now, moved || full && (now.WaitsForPath || !now.Backlog && pingIsLate)
	limit := maxSilence
	if c.handshaking {
		limit = maxHandshaking
	}
	return c.peerSilence.Elapsed() >= limit || silence >= maxStarved || silence >= maxSilence && now.LosesPackets && !full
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
	starved := c.silence.Elapsed() >= starvedAfter && c.peerSilence.Elapsed() < c.silence.Elapsed()
	return c.watching && c.broken == nil && (c.congested.Load() || c.queued || starved)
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
	return time.Since(p.movedAt) < maxSilence
}

// Saturated reports whether the paths to several servers are full, so that this server's own network is
// the likely bottleneck.
func (d *Dialer) Saturated() bool {
	full := 0
	for _, p := range d.peers.Range {
		if p.(*peer).path.full(false) {
			full++
		}
	}
	return full > 1
}
