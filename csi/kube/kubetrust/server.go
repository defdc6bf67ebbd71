package kubetrust

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// The bounds of the interval at which a process reads the ConfigMap.
const (
	minPoll = time.Second
	maxPoll = 10 * time.Second
)

// Await waits until the servers have published a record.
func (c *Client) Await(ctx context.Context, log *slog.Logger) (Record, error) {
	failures := credentials.FailureLog{Log: log, Message: "cannot join the cluster yet; retrying"}
	for {
		r, err := c.Read(ctx)
		if err == nil || ctx.Err() != nil {
			return r, errors.Join(err, context.Cause(ctx))
		}
		failures.Note(ctx, err)
		wait.Sleep(ctx, minPoll)
	}
}

// State is a server's stored security state, which is available without a quorum.
type State interface {
	Stored() *metapb.Security // nil while TLS is off
	Changed() <-chan struct{}
}

// KeepPublished publishes every change of the state until ctx ends. It also restores a ConfigMap
// that was emptied or edited.
func (c *Client) KeepPublished(ctx context.Context, cluster block.ClusterID, state State, log *slog.Logger) {
	failures := credentials.FailureLog{Log: log, Message: "cannot publish the TLS mode, which new plugins and servers need; retrying"}
	for ctx.Err() == nil {
		changed := state.Changed()
		r, err := newRecord(cluster, state.Stored())
		if err == nil {
			err = c.Publish(ctx, r)
		}
		failures.Note(ctx, err)
		wait.Sleep(ctx, minPoll) // combines the changes of many enrollments
		wait.SleepOr(ctx, maxPoll-minPoll, changed)
	}
}
