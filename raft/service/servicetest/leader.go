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
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	term      = 1
	downAfter = 10 * time.Second // the default of service.Config
)

// Leader balances primaries, schedules scrubs and times rebuilds for one term. It commits and sends
// nothing, and its answers depend only on the state, the clock and the heartbeats.
type Leader struct {
	// Barrier answers the MeetGroup calls of the term.
	Barrier *barrier.Table

	env       leader.Env
	balancer  *leader.Balancer
	rebuilder *leader.Rebuilder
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
		rebuilder: &leader.Rebuilder{Selector: &leader.Selector{Env: env}},
		balancer: &leader.Balancer{
			Selector: &leader.Selector{Env: env, Serving: new(liveness.Serving), Answers: up},
			Read:     func(context.Context) (*metadata.View, error) { return view(), nil },
		},
	}
}

// Heartbeat records a sign of life from a node, the state of its disks, and what its primaries miss.
func (l *Leader) Heartbeat(node string, disks []*metapb.Disk, missing []*metapb.MissingReplica) {
	l.env.Nodes.Heard(l.env.View(), node, disks)
	l.env.Nodes.Report(l.env.View(), &metapb.ReportDisksRequest{Node: node, MissingReplicas: missing})
}

// Rebuilds advances the rebuild clocks with a --rebuild-after, and returns a command or nil.
func (l *Leader) Rebuilds(after time.Duration) *metapb.Command {
	l.rebuilder.After = after
	return l.rebuilder.Decide(l.env.View(), term)
}

// Overdue returns the value for Planner.Overdue.
func (l *Leader) Overdue() map[query.Replica]bool { return l.env.Nodes.Absences().Overdue }

// ReportCutPaths acts like the call of that name.
func (l *Leader) ReportCutPaths(in *metapb.ReportCutPathsRequest) {
	l.balancer.Paths.Record(in, l.env.Clock())
}

// Handovers runs a round of the balancer, and returns its requests to primaries and its own grants,
// both by volume id.
func (l *Leader) Handovers() (requests []*metapb.HandOverRequest, grants []*metapb.GrantPrimary) {
	var mu sync.Mutex
	l.balancer.Propose = func(_ context.Context, c *metapb.Command) (metadata.Result, error) {
		mu.Lock()
		defer mu.Unlock()
		grants = append(grants, c.GetGrantPrimary())
		return metadata.Result{}, nil
	}
	l.balancer.HandOver = func(_ context.Context, _ *metapb.Node, in *metapb.HandOverRequest) error {
		mu.Lock()
		defer mu.Unlock()
		requests = append(requests, in)
		return nil
	}
	l.balancer.Round(context.Background(), term)
	slices.SortFunc(requests, func(a, b *metapb.HandOverRequest) int { return cmp.Compare(a.GetVolumeId(), b.GetVolumeId()) })
	slices.SortFunc(grants, func(a, b *metapb.GrantPrimary) int { return cmp.Compare(a.GetVolumeId(), b.GetVolumeId()) })
	return requests, grants
}

// Scrubs runs a round of the schedule with a --scrub-interval, and returns its commands.
func (l *Leader) Scrubs(interval time.Duration) []*metapb.Command {
	l.scheduler.Interval = interval
	return l.scheduler.Decide(l.env.View(), term)
}
