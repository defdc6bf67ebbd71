package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// This file is the server's side of a trunk. See TRUNKS.md.

// linkName is the random number by which a trunk finds a link.
type linkName [16]byte

var errLinkGone = fmt.Errorf("%w: the connection of this channel has ended", block.ErrUnavailable)

// setName replaces the name of a link.
func (s *Server) setName(c *conn, name linkName) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.named, c.name)
	c.name, s.named[name] = name, c
}

// bind makes a channel stand for the named link, for all later requests.
func (c *conn) bind(channel uint16, name linkName) error {
	c.srv.mu.Lock()
	link := c.srv.named[name]
	c.srv.mu.Unlock()
	if link == nil || link.disk != c.disk {
		return errLinkGone
	}
	if c.channels == nil {
		c.channels = map[uint16]*conn{}
	}
	c.channels[channel] = link
	return nil
}

// forward starts a request of a channel on the replica of the channel's link. It leaves all that may
// block to other goroutines, because the reader serves other volumes too.
func (c *conn) forward(r request, payload []byte) error {
	link := c.channels[r.channel]
	if link == nil {
		return fmt.Errorf("%w: channel %d is not bound", block.ErrInvalid, r.channel)
	}
	j := c.srv.jobs.Get().(*job)
	j.set(link, r, payload)
	if link.ctx.Err() != nil {
		j.err = errLinkGone
	} else if r.op == opWrite {
		quick, ok := link.copy.(interface{ TryReserve(*block.IO) bool })
		j.reserved = ok && quick.TryReserve(&j.io) // otherwise a worker reserves
	}
	return c.start(j)
}
