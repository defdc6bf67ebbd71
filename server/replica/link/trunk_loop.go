package link

import (
	"net"

	"github.com/gabion-storage/gabion/internal/loop"
	"github.com/gabion-storage/gabion/internal/socket"
)

// This file lets an event loop read both ends of a trunk. See "In a loop" in TRUNKS.md.

// joinAfter is how many frames of channels make a reader lend its socket. Joining and leaving cost more
// than a frame.
const joinAfter = 16

// lender is a reader's seat in a loop. It belongs to the reader.
type lender struct {
	seat   loop.Seat
	frames int // of channels, since the reader last lent its socket
}

// due reports whether the reader should wait for further input in a loop.
func (l *lender) due(in *input) bool { return l.frames >= joinAfter && in.drained() }

// lend returns when the input needs the reader, or the socket is closed.
func (l *lender) lend(to *loop.Loop, nc net.Conn, m loop.Member) {
	if tcp, ok := nc.(*socket.Conn); ok {
		l.seat.Lend(to, tcp.Raw(), m, tcp.Closed())
	}
	l.frames = 0
}

// Turn implements loop.Member: it starts the requests of channels.
func (c *conn) Turn(in *loop.Round) bool {
	c.forwarded.BeginIn(in)
	defer c.forwarded.End()
	if !c.in.poll() {
		return false
	}
	defer c.in.rest()
	defer c.watchReader()
	for len(c.in.unread()) >= requestSize {
		r, sum, err := decodeRequest(c.in.unread())
		switch {
		case err != nil, r.channel == 0:
			return false
		case len(c.in.unread()) < requestSize+r.payload:
			return true
		}
		if c.failure = c.handle(r, sum); c.failure != nil {
			return false
		}
	}
	return c.srv.cfg.Loops.For(c.key) == in.Loop
}

// Turn implements loop.Member: it delivers the replies of a trunk.
func (c *Client) Turn(*loop.Round) bool {
	// The check follows the read, because the reply to opStartTLS arrives only after the pause has begun.
	if !c.in.poll() || c.isPaused() {
		return false
	}
	defer c.in.rest()
	defer c.endBatch()
	for len(c.in.unread()) >= replySize {
		r, sum, err := decodeReply(c.in.unread())
		switch {
		case err != nil, r.payload > smallSize:
			return false
		case len(c.in.unread()) < replySize+r.payload:
			return true
		}
		if c.failure = c.handle(r, sum); c.failure != nil {
			return false
		}
	}
	return true
}

func (c *Client) isPaused() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.paused
}
