package nbd

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// readerRole is held by one goroutine at a time. A Device that executes a request inline may block
// on a disk (see Blocking). Another goroutine then takes over the role, because leaving bytes
// unread for too long closes the connection (see DESIGN.md).
type readerRole struct {
	between   bool   // in Submit, with no request partly parsed
	blocking  bool   // Submit may block, so the role can be taken over
	handOff   func() // the callback passed to Blocking
	takeovers int
	timer     *time.Timer // starts a takeover
}

// takeoverTime is how long the reader may wait in Submit before it is replaced.
const takeoverTime = 4 * time.Millisecond

// deliver calls Submit and reports whether the caller still has the reader role. During a handover
// it queues the batch for the next Device instead.
func (c *conn) deliver(batch []*block.Request, at where) bool {
	c.mu.Lock()
	if c.dev != nil && c.needsProbe(batch) {
		c.startMover()
	}
	if c.moving.active || c.dev == nil {
		c.setAside(batch)
		if !c.moving.active { // the reopen failed after the batch was admitted
			c.dropWaiting()
		}
		c.mu.Unlock()
		return true
	}
	takeovers, dev := c.role.takeovers, c.dev
	c.role.between = at == between
	device := c.lend(batch)
	c.mu.Unlock()

	dev.Submit(batch)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.endCall(device)
	if c.role.takeovers != takeovers {
		return false // the reader state now belongs to another goroutine
	}
	c.role.between, c.role.blocking = false, false
	return true
}

// Blocking implements block.Stream.
func (c *conn) Blocking(handOff func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.role.between {
		return false
	}
	c.role.blocking, c.role.handOff = true, handOff
	if c.role.timer == nil {
		c.role.timer = time.AfterFunc(takeoverTime, c.takeOver)
	} else {
		c.role.timer.Reset(takeoverTime)
	}
	return true
}

// takeOver makes the calling goroutine the reader if the current reader is still blocked. The timer
// of an earlier Submit may trigger it early, which is harmless.
func (c *conn) takeOver() {
	c.mu.Lock()
	if !c.role.blocking {
		c.mu.Unlock()
		return
	}
	c.role.between, c.role.blocking = false, false
	c.role.takeovers++
	c.srv.running.Add(1) // the old reader is still counted, so the counter is not zero
	defer c.srv.running.Done()
	c.handReplies()
	handOff := c.role.handOff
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
