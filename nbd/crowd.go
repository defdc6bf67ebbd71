package nbd

import (
	"sync/atomic"
	"time"

	"golang.org/x/sys/cpu"
)

const (
	// A server is crowded for crowdTime after crowdSize of its connections had requests at once.
	crowdSize = 8
	crowdTime = 100 * time.Millisecond
	// crowdStep is the precision of crowdTime. It spares most requests a store that all cores see.
	crowdStep = time.Millisecond
)

// crowd tells whether enough of a server's connections are busy to make the rounds of an event loop.
type crowd struct {
	until atomic.Int64 // on the server's clock
	_     cpu.CacheLinePad
	busy  atomic.Int32 // connections whose Device has requests
	_     cpu.CacheLinePad
}

// enter counts a connection whose Device had no request.
func (c *crowd) enter(now time.Duration) {
	if c.busy.Add(1) >= crowdSize && int64(now+crowdTime-crowdStep) >= c.until.Load() {
		c.until.Store(int64(now + crowdTime))
	}
}

func (c *crowd) leave() { c.busy.Add(-1) }

func (c *crowd) present(now time.Duration) bool {
	return int64(now) < c.until.Load() || c.busy.Load() >= crowdSize
}
