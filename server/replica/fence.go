package replica

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

// ticket is what a seal gives the Copy that it sealed: the right to use the
// copy until the next seal. It is compared by identity.
type ticket struct {
	generation block.Generation
	img        *image.Image
	abandoned  atomic.Bool // its primary will not use it again
}

// fence admits the operations of one ticket and can be closed and drained.
// enter and exit are the hot path; shut and open are called by one seal at a time.
type fence struct {
	admits   atomic.Pointer[ticket] // nil: closed
	inFlight atomic.Int64           // entered, or about to be turned away
	idle     chan struct{}          // capacity 1: a hint that inFlight reached 0

	// asked is the highest generation that a seal came with, for whoever is turned away.
	asked atomic.Uint64
	by    uint64 // the number of the Copy that came with it last
}

// enter counts the operation first and compares afterwards, so that shut, which
// stores first and counts afterwards, cannot miss one that got through. t may be nil.
func (f *fence) enter(t *ticket, g block.Generation) error {
	f.inFlight.Add(1)
	if t == nil || t != f.admits.Load() || t.generation != g {
		f.exit()
		return f.refusal(g)
	}
	return nil
}

// refusal tells a primary that was succeeded, which ends, from one whose
// operation belongs to an earlier seal of its own, which tries again.
func (f *fence) refusal(g block.Generation) error {
	if asked := block.Generation(f.asked.Load()); g != asked {
		return fmt.Errorf("%w: an operation of generation %d reached a replica at generation %d", block.ErrStale, g, asked)
	}
	return fmt.Errorf("%w: the replica was sealed again at generation %d", block.ErrUnavailable, g)
}

func (f *fence) exit() {
	if f.inFlight.Add(-1) == 0 {
		select {
		case f.idle <- struct{}{}:
		default:
		}
	}
}

// shut closes the fence for a seal at generation g through the Copy of a number, and
// returns when nothing is in flight. It stays as it is for who comes late: ErrStale if it is
// open at a higher generation, since a primary that was succeeded does not shut its successor
// out; ErrUnavailable if a newer Copy was sealed at the same one, since its primary has given this
// attempt up. On any other error it stays closed and operations may still be running.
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

// end closes the fence for good, as drain does; whoever comes is told that it was succeeded.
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
