package nbd

import "github.com/gabion-storage/gabion/server/block"

// Writes that wait for a rate limit hold payload memory. See "Rate limits" in DESIGN.md.

var _ block.Limitable = (*conn)(nil)

// Limit implements block.Limitable.
func (c *conn) Limit(l block.Limits, overrun func()) {
	switch {
	case !c.info.Resends:
		c.payloads.setRates(l)
	case l == block.Limits{}:
		c.overrun.Store(nil)
	default:
		c.overrun.Store(&overrun)
	}
}

// awaitPayload waits for n bytes of payload memory.
func (c *conn) awaitPayload(n int64) error {
	if overrun := c.overrun.Load(); overrun != nil {
		(*overrun)()
	}
	return c.payloads.take(n)
}
