package replica

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/clock"
)

// promise is a copy's word to the primary that uses it: until then no seal of a
// higher generation is answered. So its primary may read from any copy
// without asking whether it was succeeded.
type promise struct {
	mu    sync.Mutex
	to    block.Generation // 0: this process has given none, and does not know what the last one gave
	until time.Duration    // on the store's clock
	over  chan struct{}    // capacity 1: a hint that it was given back
}

// give promises anew. Whoever is admitted by the fence is the only one that it can be given to.
func (p *promise) give(to block.Generation, now time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.to, p.until = to, now+block.PromiseTime
}

// end takes back what was promised to a generation.
func (p *promise) end(to block.Generation) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.to != to {
		return
	}
	p.until = 0
	select {
	case p.over <- struct{}{}:
	default:
	}
}

// left is how long the promise still binds a copy that is to be sealed. One that does not is over for good.
func (p *promise) left(by block.Seal, now time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.to >= by.Generation:
		return 0
	case now >= p.until, by.Heir && p.to+1 == by.Generation:
		p.to, p.until = by.Generation, 0
		return 0
	}
	return p.until - now
}

// recall assumes, in a process that was just started, what the last one may have promised.
func (p *promise) recall(to block.Generation, until time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.to == 0 && to > 0 {
		p.to, p.until = to, until
	}
}

// outwait returns when no promise binds the copy any more. sealed is the generation
// that its image knows. The fence is closed, so no other promise is given meanwhile.
func (c *Copy) outwait(ctx context.Context, sealed block.Generation, by block.Seal) error {
	p, clk := &c.seat.promise, c.store.cfg.Clock
	p.recall(sealed, c.store.started+block.PromiseTime)
	for left := p.left(by, clk.Now()); left > 0; left = p.left(by, clk.Now()) {
		if err := clk.Wait(ctx, left, p.over); err != nil {
			return fmt.Errorf("%w: another primary holds a read lease on the replica for %v: %w", block.ErrUnavailable, left, err)
		}
	}
	return nil
}

// Promise says that for block.PromiseTime no seal of a generation above g is answered. It does not block.
func (c *Copy) Promise(_ context.Context, g block.Generation) error {
	if _, err := c.enter(g); err != nil {
		return err
	}
	defer c.seat.exit()
	c.seat.promise.give(g, c.store.cfg.Clock.Now())
	return nil
}

// EndPromise gives the promise to generation g back. It does not need the copy
// to be open for g: whoever was succeeded says that it reads no more. It does not block.
func (c *Copy) EndPromise(g block.Generation) { c.seat.promise.end(g) }

// Clock is what a Store measures promises by.
type Clock interface {
	// Now never goes back, and counts the time that the machine was suspended.
	Now() time.Duration
	// Wait returns nil after d, or when early says something, and an error when ctx ends first.
	Wait(ctx context.Context, d time.Duration, early <-chan struct{}) error
}

// machine is the Clock of the machine.
type machine struct{}

func (machine) Now() time.Duration { return clock.Boot() }

func (machine) Wait(ctx context.Context, d time.Duration, early <-chan struct{}) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-early:
	case <-ctx.Done():
		return ctx.Err()
	}
	return nil
}
