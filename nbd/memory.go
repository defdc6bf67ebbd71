package nbd

import (
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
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

const (
	// chunkSize is the size of a connection's read buffer and of an arena, in bytes.
	chunkSize = 256 << 10
	maxSmall  = 32 << 10 // the largest read that is copied into an arena
	maxArenas = 8        // per connection; a slow read keeps its arena alive
)

// arenas are the buffers that hold a connection's replies contiguously, so that replies which
// complete in order leave in one write. The connection's mu guards them.
type arenas struct {
	pools  *buffer.Pools
	memory *budget.Share

	current *buffer.Buffer // or nil
	live    int
	grants  []budget.Grant // the memory of all live arenas but one
}

// reserve gives r n bytes of the current arena. It returns false if no arena has room.
func (s *arenas) reserve(r *request, n int) bool {
	if (s.current == nil || s.current.Used+n > len(s.current.Data)) && !s.renew() {
		return false
	}
	a := s.current
	r.arena, r.at = a, a.Used
	a.Used += n
	a.Refs++
	return true
}

// renew starts a new current arena. It returns false if maxArenas are in use, or if the budget has
// no memory for one more. The first is not counted.
func (s *arenas) renew() bool {
	if s.live >= maxArenas {
		return false
	}
	if s.retire(); s.live > 0 {
		taken, ok := s.memory.Try(chunkSize)
		if !ok {
			return false
		}
		s.grants = append(s.grants, taken)
	}
	s.current = s.pools.Get(chunkSize)
	s.live++
	return true
}

// retire stops allocating from the current arena, which is freed with its last reply.
func (s *arenas) retire() {
	a := s.current
	s.current = nil
	if a != nil && a.Refs == 0 {
		s.free(a)
	}
}

func (s *arenas) free(a *buffer.Buffer) {
	s.pools.Put(a)
	if s.live--; s.live > 0 {
		s.grants[s.live-1].Release()
		s.grants = s.grants[:s.live-1]
	}
}

// release drops a reply's reference to its arena. An idle connection keeps no empty arena.
func (s *arenas) release(a *buffer.Buffer, idle bool) {
	a.Refs--
	switch {
	case a.Refs > 0:
	case a == s.current && idle:
		s.retire()
	case a == s.current:
		a.Used = 0
	default:
		s.free(a)
	}
}
