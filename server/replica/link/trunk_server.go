package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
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
