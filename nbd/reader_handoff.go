package nbd

import (
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// One goroutine at a time has a connection's reader role. A Device that executes a request inline
// may block on a disk (see Blocking). Another goroutine then takes over the role, because leaving
// bytes unread for too long closes the connection (see DESIGN.md).

// takeoverTime is how long the reader may wait in Submit before it is replaced.
const takeoverTime = 4 * time.Millisecond

// deliver calls Submit and reports whether the caller still has the reader role. During a handover
// it queues the batch for the next Device instead.
func (c *conn) deliver(batch []*block.Request, at where) bool {
	c.mu.Lock()
	if c.moving || c.dev == nil {
		c.setAside(batch)
		if !c.moving { // the reopen failed after the batch was admitted
			c.dropWaiting()
		}
		c.mu.Unlock()
		return true
	}
	reads, dev := c.reads, c.dev
	c.between = at == between
	device := c.lend(batch)
	c.mu.Unlock()

	dev.Submit(batch)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.endCall(device)
	if c.reads != reads {
		return false // the reader state now belongs to another goroutine
	}
	c.between, c.blocking = false, false
	return true
}

// Blocking implements block.Stream.
func (c *conn) Blocking(handOff func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.between {
		return false
	}
	c.blocking, c.handOff = true, handOff
	if c.takeover == nil {
		c.takeover = time.AfterFunc(takeoverTime, c.takeOver)
	} else {
		c.takeover.Reset(takeoverTime)
	}
	return true
}

// takeOver makes the calling goroutine the reader if the current reader is still blocked. The timer
// of an earlier Submit may trigger it early, which is harmless.
func (c *conn) takeOver() {
	c.mu.Lock()
	if !c.blocking {
		c.mu.Unlock()
		return
	}
	c.between, c.blocking = false, false
	c.reads++
	c.srv.running.Add(1) // the old reader is still counted, so the counter is not zero
	defer c.srv.running.Done()
	c.gathering = false
	c.wakeWriter()
	handOff := c.handOff
	if c.lent.abandoned > 0 { // an abandoned Device may still read the batch
		c.reader.batch = nil
	}
	c.mu.Unlock()
	handOff()

	rd := &c.reader
	clear(rd.batch)
	rd.batch, rd.bytes, rd.unsent = rd.batch[:0], 0, false
	c.readOn(c.heldUp(c.srv.now()))
}
