package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	defragmentEvery = time.Minute
	// restBesideClients is the rest on a disk that is in use, as a multiple of the work before it.
	restBesideClients = 15
	// longestRest ends the rest after a hang, or after the loading of a large extent map.
	longestRest = time.Minute
)

// defragmentLoop keeps a disk's images contiguous; see "Defragmenting" in image/FRAGMENTS.md.
func (s *Store) defragmentLoop(ctx context.Context, sl *slot) {
	for wait.Sleep(ctx, defragmentEvery) {
		if d := s.current(sl); d != nil {
			d.Defragment(yieldTo(ctx, &sl.neighbours))
		}
	}
}

// yieldTo returns a function that rests in proportion to the time since its last rest. That function
// returns false when ctx ends.
func yieldTo(ctx context.Context, clients *neighbours) func() bool {
	began := time.Now()
	return func() bool {
		rest := time.Since(began)
		if clients.active() {
			rest *= restBesideClients
		}
		ok := wait.Sleep(ctx, min(rest, longestRest))
		began = time.Now()
		return ok
	}
}
