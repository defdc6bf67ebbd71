package nbd

import "time"

// awaitRequests waits after DISC until the Device has completed all requests, because Disconnect
// would drop those that it holds back. The client need not stay for the replies. The wait ends
// early on Shutdown, or when no request has completed for StallTimeout.
func (c *conn) awaitRequests() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.parting = true
	stalled := false
	timer := time.AfterFunc(c.srv.cfg.StallTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		stalled = true
		c.room.Broadcast()
	})
	defer timer.Stop()
	for (c.busy > 0 || c.moving.active) && !stalled && !c.shutdown {
		before := c.busy
		if c.room.Wait(); c.busy < before {
			timer.Reset(c.srv.cfg.StallTimeout)
		}
	}
}

// hasParted reports whether the reader has parsed DISC.
func (c *conn) hasParted() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.parting
}
