package replica

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/image"
)

// lease is a read lease that a replica grants to its primary. Until it expires the replica
// answers no seal of a higher generation, so the primary can read without checking whether it was
// superseded.
type lease struct {
	mu    sync.Mutex
	to    block.Generation // 0: none granted by this process; the previous one's are unknown
	until time.Duration    // on the store's clock
	over  chan struct{}    // capacity 1: a hint that the lease was released
}

// give grants or renews the lease. Only the primary that the fence admits can receive it.
func (p *lease) give(to block.Generation, now time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.to, p.until = to, now+block.LeaseTime
}

// end releases the lease of a generation.
func (p *lease) end(to block.Generation) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.to == to {
		p.until = 0
		wake(p.over)
	}
}

// left returns how long a seal must still wait for the lease. A lease that no longer delays the
// seal ends permanently.
func (p *lease) left(by block.Seal, now time.Duration) time.Duration {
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

// recall assumes, after a restart, that the previous process may have granted a lease.
func (p *lease) recall(to block.Generation, until time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.to == 0 && to > 0 {
		p.to, p.until = to, until
	}
}

// outwait waits until the replica's lease has ended. sealed is the generation in its image. The
// fence is closed, so no new lease can be granted during the wait.
func (rep *Replica) outwait(ctx context.Context, sealed block.Generation, by block.Seal) error {
	p, clk := &rep.seat.lease, rep.store.cfg.Clock
	p.recall(sealed, rep.store.started+block.LeaseTime)
	for left := p.left(by, clk.Now()); left > 0; left = p.left(by, clk.Now()) {
		if err := clk.Wait(ctx, left, p.over); err != nil {
			return fmt.Errorf("%w: another primary holds a read lease on the replica for %v: %w", block.ErrUnavailable, left, err)
		}
	}
	return nil
}

// GrantLease grants a read lease: for block.LeaseTime the replica answers no seal of a generation
// above g. It does not block.
func (rep *Replica) GrantLease(_ context.Context, g block.Generation) error {
	return rep.use(g, func(*image.Image) error {
		rep.seat.lease.give(g, rep.store.cfg.Clock.Now())
		return nil
	})
}

// EndLease releases the read lease of generation g. The replica need not be open for g, because a
// superseded primary also uses it to report that it has stopped reading. It does not block.
func (rep *Replica) EndLease(g block.Generation) { rep.seat.lease.end(g) }

// Clock is the time source for read leases.
type Clock interface {
	// Now never goes back, and counts the time that the machine was suspended.
	Now() time.Duration
	// Wait returns nil after d or on a signal from early, and an error if ctx ends first.
	Wait(ctx context.Context, d time.Duration, early <-chan struct{}) error
}

// machine is the system Clock.
type machine struct{}

func (machine) Now() time.Duration { return clock.Boot() }

func (machine) Wait(ctx context.Context, d time.Duration, early <-chan struct{}) error {
	wait.SleepOr(ctx, d, early)
	return ctx.Err()
}
