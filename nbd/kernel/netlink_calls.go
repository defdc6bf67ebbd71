package kernel

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// watchdog is how long a netlink call may take before its device's sockets are destroyed.
const watchdog = 2 * time.Second

// calls makes the kernel's netlink calls, one at a time.
type calls struct {
	turn    chan struct{} // cap 1
	running wait.Group
}

// call is one netlink call.
type call struct {
	name    string
	do      func() error
	rescue  func() // may unblock a hanging call; nil: it can only be waiting for another call
	abandon func() // runs after do if the caller stopped waiting; may be nil
}

// do queues a call and waits for its result. If ctx ends first, a queued call is never issued, and
// a running call yields ErrUnknown.
func (c *calls) do(ctx context.Context, call call) error {
	if ctx.Err() != nil { // otherwise the select could wrongly report a busy driver
		return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	select {
	case c.turn <- struct{}{}:
	case <-ctx.Done():
		return fmt.Errorf("%w: %s: the driver is busy with another device: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	if ctx.Err() != nil {
		<-c.turn
		return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	left := make(chan struct{})
	done := make(chan error)
	c.running.Go(func() {
		err := call.run()
		select {
		case done <- err:
		case <-left:
			if call.abandon != nil {
				call.abandon()
			}
		}
		<-c.turn // released last, so that the next call sees no leftovers of this one
	})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		close(left)
		return fmt.Errorf("%w: %s: the driver has not answered yet: %w", block.ErrUnknown, call.name, ctx.Err())
	}
}

// run makes the call and invokes rescue periodically while it hangs, even if the caller has left,
// because it blocks all other calls.
func (c call) run() error {
	done := make(chan error, 1)
	go func() { done <- c.do() }()
	tick := time.Tick(watchdog)
	for {
		select {
		case err := <-done:
			return err
		case <-tick:
			if c.rescue != nil {
				c.rescue()
			}
		}
	}
}
