package replica

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/image"
)

// ticket is the right of a sealed handle (a Replica) to use the replica until the next seal. Tickets
// are compared by pointer.
type ticket struct {
	generation block.Generation
	img        *image.Image
	abandoned  atomic.Bool // its primary will not use it again
}

// fence admits the operations of one ticket and can be closed and drained.
// enter and exit are the hot path; shut and open are called by one seal at a time.
type fence struct {
	admits   atomic.Pointer[ticket] // nil: closed
	inFlight atomic.Int64           // admitted, or about to be rejected
	idle     chan struct{}          // capacity 1: a hint that inFlight reached 0

	// asked is the highest generation that a seal requested. It selects the error for a rejected
	// operation.
	asked atomic.Uint64
	by    uint64 // the number of the handle that last requested that generation
}

// enter increments inFlight before it checks the ticket. shut closes the fence before it reads
// inFlight, so it cannot miss an admitted operation. t may be nil.
func (f *fence) enter(t *ticket, g block.Generation) error {
	f.inFlight.Add(1)
	if t == nil || t != f.admits.Load() || t.generation != g {
		f.exit()
		return f.refusal(g)
	}
	return nil
}

// refusal distinguishes a superseded primary, which must stop, from a primary whose operation
// belongs to its own earlier seal, which retries.
func (f *fence) refusal(g block.Generation) error {
	if asked := block.Generation(f.asked.Load()); g != asked {
		return fmt.Errorf("%w: an operation of generation %d reached a replica at generation %d", block.ErrStale, g, asked)
	}
	return fmt.Errorf("%w: the replica was sealed again at generation %d", block.ErrUnavailable, g)
}

func (f *fence) exit() {
	if f.inFlight.Add(-1) == 0 {
		wake(f.idle)
	}
}

// shut closes the fence for a seal at generation g by the handle with the given number, and waits for
// operations in flight.
//
// A late seal leaves the fence unchanged. It gets ErrStale if the fence is open at a higher
// generation, so that a superseded primary cannot fence its successor, and ErrUnavailable if a
// newer handle was sealed at the same generation, because the primary has abandoned this attempt.
// After any other error the fence stays closed and operations may still be running.
func (f *fence) shut(ctx context.Context, g block.Generation, number uint64) error {
	if t := f.admits.Load(); t != nil && g < t.generation {
		return fmt.Errorf("%w: the replica is open at generation %d, not %d", block.ErrStale, t.generation, g)
	}
	switch asked := block.Generation(f.asked.Load()); {
	case g == asked && number < f.by:
		return fmt.Errorf("%w: a newer attempt has sealed the replica at generation %d", block.ErrUnavailable, g)
	case g >= asked:
		f.asked.Store(uint64(g))
		f.by = number
	}
	return f.drain(ctx)
}

// end drains the fence and closes it permanently. Later operations are rejected as superseded.
func (f *fence) end(ctx context.Context) error {
	f.asked.Store(0)
	return f.drain(ctx)
}

// drain closes the fence and returns when nothing is in flight.
func (f *fence) drain(ctx context.Context) error {
	f.admits.Store(nil)
	for f.inFlight.Load() != 0 {
		select {
		case <-f.idle:
		case <-ctx.Done():
			return fmt.Errorf("%w: %d operations did not finish: %w", block.ErrUnavailable, f.inFlight.Load(), ctx.Err())
		}
	}
	return nil
}

func (f *fence) open(t *ticket) {
	f.asked.Store(uint64(t.generation))
	f.admits.Store(t)
}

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
