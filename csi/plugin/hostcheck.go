package plugin

import (
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/gabion-storage/gabion/nbd/kernel"
)

const (
	// startCheckTimeout is how long startup waits for the host check.
	startCheckTimeout = 2 * time.Second
	// probeCheckTimeout is how long Probe waits for it. Callers of Probe wait at most a second.
	probeCheckTimeout = 500 * time.Millisecond
)

// hostCheck checks the host requirements in the background, one check at a time. A check blocks
// uninterruptibly for as long as any process has a hung call in the nbd driver.
type hostCheck struct {
	kernel kernel.Kernel
	log    *slog.Logger

	checks singleflight.Group

	mu      sync.Mutex
	advised bool
	last    error // result of the last completed check
}

// await starts a check unless one is running, and waits up to timeout for it. It returns the result
// of the last completed check, or nil if there is none yet.
func (c *hostCheck) await(timeout time.Duration) (ended bool, err error) {
	select {
	case <-c.checks.DoChan("", c.run):
		ended = true
	case <-time.After(timeout):
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return ended, c.last
}

func (c *hostCheck) run() (any, error) {
	advice, err := c.kernel.Check()
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && !c.advised {
		c.advised = true
		for _, a := range advice {
			c.log.Warn("the host configuration can be improved", "advice", a)
		}
	}
	c.last = err
	return nil, err
}
