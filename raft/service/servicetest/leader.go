// Package servicetest runs a leader's decisions without a server, for the simulator, which cannot
// import raft/internal.
package servicetest

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/barrier"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	term      = 1
	downAfter = 10 * time.Second // the default of service.Config
)

// Leader balances primaries and schedules scrubs for one term. It commits and sends nothing, and
// its answers depend only on the state, the clock and the heartbeats.
type Leader struct {
	// Barrier answers the MeetGroup calls of the term.
	Barrier *barrier.Table

	env       leader.Env
	balancer  *leader.Balancer
	scheduler *leader.ScrubScheduler
}

// NewLeader starts a term.
func NewLeader(view func() *metadata.View, clock func() time.Time) *Leader {
	nodes := liveness.NewTracker("", downAfter, clock)
	nodes.BeginTerm(view(), term)
	env := leader.Env{View: view, Nodes: nodes, Clock: clock, Log: slog.New(slog.DiscardHandler)}
	up := func(_ context.Context, _ *metadata.View, node string, _ time.Duration) bool { return nodes.Up(node) }
	return &Leader{
		Barrier: barrier.New(uint64(clock().UnixNano())), env: env, scheduler: &leader.ScrubScheduler{Env: env},
		balancer: &leader.Balancer{
			Selector: &leader.Selector{Env: env, Serving: new(liveness.Serving), Answers: up},
			Read:     func(context.Context) (*metadata.View, error) { return view(), nil },
		},
	}
}

// Heartbeat records a sign of life from a node, and the state of its disks.
func (l *Leader) Heartbeat(node string, disks []*metapb.Disk) {
	l.env.Nodes.Heard(l.env.View(), node, disks)
}

// Handovers runs a round of the balancer, and returns its requests to primaries by volume id.
func (l *Leader) Handovers() (requests []*metapb.HandOverRequest) {
	var mu sync.Mutex
	l.balancer.HandOver = func(_ context.Context, _ *metapb.Node, in *metapb.HandOverRequest) error {
		mu.Lock()
		defer mu.Unlock()
		requests = append(requests, in)
		return nil
	}
	l.balancer.Round(context.Background(), term)
	slices.SortFunc(requests, func(a, b *metapb.HandOverRequest) int { return cmp.Compare(a.GetVolumeId(), b.GetVolumeId()) })
	return requests
}

// Scrubs runs a round of the schedule with a --scrub-interval, and returns its commands.
func (l *Leader) Scrubs(interval time.Duration) []*metapb.Command {
	l.scheduler.Interval = interval
	return l.scheduler.Decide(l.env.View(), term)
}
