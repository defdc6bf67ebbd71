package nbd

import "github.com/gabion-storage/gabion/internal/buffer"

// An arena is a buffer that holds replies contiguously. All functions in this file require the
// connection's mu.

const (
	// chunkSize is the size of a connection's read buffer and of an arena, in bytes.
	chunkSize = 256 << 10
	maxSmall  = 32 << 10 // the largest read that is copied into an arena
	maxArenas = 8        // per connection; a slow read keeps its arena alive
)

// reserve gives r n bytes of the current arena. It returns false if no arena has room.
func (c *conn) reserve(r *request, n int) bool {
	a := c.arena
	if a == nil || a.Used+n > len(a.Data) {
		if a = c.newArena(); a == nil {
			return false
		}
	}
	r.arena, r.at = a, a.Used
	a.Used += n
	a.Refs++
	return true
}

// newArena starts a new current arena. It returns nil if maxArenas are in use, or if the budget has
// no memory for one more. The first is not counted.
func (c *conn) newArena() *buffer.Buffer {
	if c.arenas >= maxArenas {
		return nil
	}
	if c.retireArena(); c.arenas > 0 {
		taken, ok := c.memory.Replies.Try(chunkSize)
		if !ok {
			return nil
		}
		c.forArenas = append(c.forArenas, taken)
	}
	c.arena = c.srv.pools.Get(chunkSize)
	c.arenas++
	return c.arena
}

// retireArena stops allocating from the current arena, which is freed with its last reply.
func (c *conn) retireArena() {
	a := c.arena
	c.arena = nil
	if a != nil && a.Refs == 0 {
		c.freeArena(a)
	}
}

func (c *conn) freeArena(a *buffer.Buffer) {
	c.srv.pools.Put(a)
	if c.arenas--; c.arenas > 0 {
		c.forArenas[c.arenas-1].Release()
		c.forArenas = c.forArenas[:c.arenas-1]
	}
}

func (c *conn) releaseArena(a *buffer.Buffer) {
	a.Refs--
	switch {
	case a.Refs > 0:
	case a == c.arena && c.idle:
		c.retireArena()
	case a == c.arena:
		a.Used = 0
	default:
		c.freeArena(a)
	}
}
