package nbd

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// A patient client has a numbered session, and resends only in a newer one. The primary fences older
// sessions, so no clock is needed. See "Patient clients" in RELAY.md.

var (
	errMayBeSuperseded = fmt.Errorf("%w: a primary in between may have served a newer session, so the client must reconnect", block.ErrStale)
	errPayloadDropped  = fmt.Errorf("%w: the volume has moved, and the client must reconnect to send a write again", block.ErrShutdown)
)

// Patient implements block.Client.
func (c *conn) Patient() bool { return c.patient }

// DropPayload implements block.Stream.
func (c *conn) DropPayload(write *block.Request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.releaseMemory(c.own(write))
}

// timesOut reports whether the client resends a request merely because it is late.
func (c *conn) timesOut() bool { return c.info.Resends && !c.patient }

// continueIn records the term of a reopened Device. It fails if a patient client may have resent
// its requests in a newer session that this Device's primary has never seen.
func (c *conn) continueIn(next block.Term) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	last, handedOver := c.moving.term, c.moving.handedOver
	c.moving.term, c.moving.handedOver = next, false
	if !c.patient || !c.info.Resends || next.Generation == last.Generation || handedOver && next.Follows == last.Generation {
		return nil
	}
	return errMayBeSuperseded
}
