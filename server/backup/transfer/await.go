package transfer

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// clonedPerMinute is the slowest expected cloning, in bytes: 57 µs for each fragment of 4 KiB.
	// Servers report no progress of a clone, so a wait assumes the worst fragmentation.
	clonedPerMinute = 4 << 30
	// requestEvery is how often a wait repeats its request. The leader removes a pending snapshot
	// that nobody has requested for an hour.
	requestEvery = 5 * time.Minute
)

// CloneTime returns how long the servers may need to clone a fully fragmented volume.
func CloneTime(size int64) time.Duration { return time.Duration(size/clonedPerMinute) * time.Minute }

type keepAliveKey struct{}

// WithKeepAlive returns a context in which AwaitClone calls alive before each request, so that a
// watchdog does not end the wait.
func WithKeepAlive(ctx context.Context, alive func()) context.Context {
	return context.WithValue(ctx, keepAliveKey{}, alive)
}

func keepAlive(ctx context.Context) {
	if alive, ok := ctx.Value(keepAliveKey{}).(func()); ok {
		alive()
	}
}

// AwaitClone repeats an idempotent request for a snapshot or a revert while it runs into its timeout,
// for at most limit in total.
func AwaitClone(ctx context.Context, limit time.Duration, request func(timeout time.Duration) (*metapb.Volume, error)) (*metapb.Volume, error) {
	for ; ; limit -= requestEvery {
		keepAlive(ctx)
		began := time.Now()
		v, err := request(min(limit, requestEvery))
		timedOut := apiclient.Transient(err) && time.Since(began) > requestEvery/2 // the leader answers a little early
		if !timedOut || limit <= requestEvery || ctx.Err() != nil {
			return v, err
		}
	}
}

// callClone makes a call that waits for a clone of a volume of the given size.
func callClone[In any](ctx context.Context, size int64, method rpc[In, *metapb.Volume], in In) (*metapb.Volume, error) {
	return AwaitClone(ctx, snapshotTimeout+CloneTime(size), func(timeout time.Duration) (*metapb.Volume, error) {
		return callWithin(ctx, timeout, method, in)
	})
}
