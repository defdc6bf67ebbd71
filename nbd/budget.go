package nbd

import (
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
)

// This file is a connection's use of the server's memory budget. See "Memory" in DESIGN.md.

var (
	errNoMemory  = fmt.Errorf("nbd: the connection is closing: %w", block.ErrShutdown)
	errAbandoned = fmt.Errorf("nbd: the request was resent to another primary: %w", block.ErrShutdown)
	errEvicted   = errors.New("nbd: the client stopped sending a payload or reading its replies while others needed its memory")
)

// joinBudget gives a connection that has opened its export access to its volume's memory.
func (c *conn) joinBudget() {
	source := budget.Direct
	if c.relayed {
		source = budget.Relayed
	}
	volume, _, _ := strings.Cut(c.export, "/")
	c.mu.Lock() // for halt
	defer c.mu.Unlock()
	c.memory = c.srv.cfg.Budget.Join(budget.Options{
		Source: source, Volume: volume, Limit: c.srv.cfg.ConnectionBytes, Hurried: c.timesOut(),
		Done: c.ended, Socket: rawSocket(c.link.fd), Evict: func() { c.abort(errEvicted) },
	})
	c.arenas = arenas{pools: &c.srv.pools, memory: &c.memory.Replies}
}

// await waits for n bytes of a share.
func await(s *budget.Share, n int64) (budget.Grant, error) {
	g, ok := s.Take(n)
	if !ok {
		return g, errNoMemory
	}
	return g, nil
}

// Limit implements block.Stream.
func (c *conn) Limit(l block.Limits, overrun func()) {
	if c.timesOut() && l != (block.Limits{}) {
		c.overrun.Store(&overrun)
	} else {
		c.overrun.Store(nil)
	}
}

// awaitPayload waits for n bytes of payload memory.
func (c *conn) awaitPayload(n int64) (budget.Grant, error) {
	if overrun := c.overrun.Load(); overrun != nil {
		(*overrun)()
	}
	return await(&c.memory.Payloads, n)
}
