package link

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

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
	silence     int    // ticks without input on this connection
	peerSilence int    // ticks without input on any connection to the server
	peerReads   uint64 // input.peer at the last tick
	ping        bool   // to be sent
	handshaking bool   // the reader is in a TLS handshake
}

// expect starts the watchdog unless it is running. Called with mu held.
func (c *Client) expect() {
	if !c.watching {
		c.watching, c.silence, c.peerSilence, c.peerReads = true, 0, 0, c.in.peer.Load()
		c.in.heard.Store(false)
		c.timer.Reset(tickTime)
	}
}

// tick sends a ping after one tick without input, and closes the connection on timeout; see
// maxSilence and maxStarved.
func (c *Client) tick() {
	c.mu.Lock()
	c.silence++
	if c.in.heard.Swap(false) {
		c.silence = 0
	}
	c.peerSilence++
	if reads := c.in.peer.Load(); reads != c.peerReads {
		c.peerSilence, c.peerReads = 0, reads
	}
	limit := maxSilence
	if c.handshaking {
		limit = maxHandshaking
	}
	silent := c.peerSilence >= limit || c.silence >= maxStarved ||
		c.silence >= maxSilence && losesPackets(c.conn)
	switch {
	case c.broken != nil || silent:
	case c.pending == 0:
		c.watching = false
		c.ops, c.free = nil, nil // free an idle connection's memory
	default:
		c.ping = c.silence > 0
		c.wakeSender()
		c.timer.Reset(tickTime)
	}
	c.mu.Unlock()
	if silent {
		c.fail(errSilent)
	}
	c.renewKeys()
}

// losesPackets reports whether the peer's kernel has left repeated retransmissions unacknowledged.
// That tells a dead path from a busy server, whose kernel still acknowledges.
func losesPackets(conn net.Conn) (loses bool) {
	tcp, ok := conn.(syscall.Conn)
	if !ok {
		return false
	}
	if raw, err := tcp.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // a closed connection ends by itself
			info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
			loses = err == nil && info.Retransmits >= 2
		})
	}
	return loses
}

// Congested reports whether late answers are explained by overload: the disk is working off a
// backlog, or the server answers on other connections and has not got round to this one.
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
	return c.watching && (c.congested.Load() || c.silence >= starvedAfter && c.peerSilence < c.silence)
}

// Shared reports whether several volumes were using the replica's disk at the last reply.
func (c *Client) Shared() bool { return c.shared.Load() }
