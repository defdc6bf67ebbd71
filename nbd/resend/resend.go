// Package resend decides whether a plain client's stream may write after its volume was reopened.
// The client may have given the stream up, and written newer data on another connection. See
// "Abandoned connections" in nbd/RELAY.md.
//
// The package is pure, so the NBD server and the simulator run the same decisions.
package resend

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// ErrSuperseded ends a stream whose unanswered writes could overwrite newer data.
var ErrSuperseded = fmt.Errorf("%w: a newer connection has written while this one was cut off from the primary; its writes are not resent",
	block.ErrStale)

// Guard is the state of one stream. Its times are those of any one monotonic clock.
type Guard struct {
	generation block.Generation // of the latest answered attempt
	streams    uint64           // the census of that attempt
	failedAt   time.Duration    // when the volume was last reopened after a failure
	doubt      bool
}

// Open records the answer to the stream's first attempt.
func (g *Guard) Open(info block.Info) {
	g.generation, g.streams = info.Served.Generation, info.Census.Streams
}

// Reopen records the answer to a later attempt, which the stream received no later than now.
// oldestWrite is when the stream received its oldest unanswered mutation, or now if it has none.
// failed says that the previous attempt was not handed back in order.
func (g *Guard) Reopen(info block.Info, now, oldestWrite time.Duration, failed bool) error {
	census := info.Census
	if census.Streams == 0 || census.Streams != g.streams || info.Served.Generation != g.generation {
		g.doubt = true
	}
	g.Open(info)
	if failed {
		g.failedAt = now
	}
	// The answer's delay makes the writer seem newer than it is, which errs on the safe side.
	if census.WriterAge > 0 && oldestWrite < min(g.failedAt, now-census.WriterAge) {
		return ErrSuperseded
	}
	return nil
}

// InDoubt reports whether the client may have opened a newer connection. The stream must then submit
// no mutation.
func (g *Guard) InDoubt() bool { return g.doubt }

// Confirm records that the client has acknowledged a byte that was sent after the latest Reopen.
func (g *Guard) Confirm() { g.doubt = false }
