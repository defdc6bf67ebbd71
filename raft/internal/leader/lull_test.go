package leader

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const downAfter = 10 * time.Second

// idleLeader runs the loops on a fleet. Their commands and handovers have no effect.
type idleLeader struct {
	*statetest.Fleet
	t      *testing.T
	now    time.Time
	term   uint64
	silent string // a node that sends no heartbeats

	*Selector
	balancer  *Balancer
	growth    *Growth
	mover     *Mover
	rebuilder *Rebuilder
	scrubs    *ScrubScheduler
}

// newIdleLeader returns a leader whose loops have come to rest.
func newIdleLeader(t *testing.T) *idleLeader {
	l := newLeaderOf(t, 100)
	l.passesIn(2 * stableAfter)
	return l
}

// newLeaderOf returns the leader of a fleet of ten nodes, which have sent their first heartbeats.
func newLeaderOf(t *testing.T, volumes int) *idleLeader {
	l := &idleLeader{t: t, now: time.Unix(1e9, 0), term: 1}
	l.Fleet = statetest.NewFleet(t, 10, volumes, l.now)
	clock := func() time.Time { return l.now }
	env := Env{
		View: l.Fleet.View, Nodes: liveness.NewTracker("n0", downAfter, clock), Clock: clock, Log: slog.New(slog.DiscardHandler),
		Propose: func(context.Context, *metapb.Command) (metadata.Result, error) { return metadata.Result{}, nil },
	}
	env.Space = NewAccountant(env.Nodes, clock)
	l.Selector = &Selector{Env: env, Serving: new(liveness.Serving)}
	l.balancer, l.growth, l.mover = &Balancer{Selector: l.Selector}, &Growth{Env: env}, NewMover(env)
	l.rebuilder, l.scrubs = &Rebuilder{Selector: l.Selector}, &ScrubScheduler{Env: env, Interval: time.Hour}
	l.beat()
	return l
}

// passesIn runs heartbeats and rounds every second, and names the loops that visited the volumes.
func (l *idleLeader) passesIn(d time.Duration) string {
	lulls := map[string]*Lull{
		"balancer": &l.balancer.lull, "growth": &l.growth.lull, "mover": &l.mover.lull, "rebuilder": &l.rebuilder.lull, "scrubs": &l.scrubs.lull,
	}
	for _, lull := range lulls {
		lull.passes = 0
	}
	for range d / time.Second {
		l.now = l.now.Add(time.Second)
		l.beat()
		ctx, v := l.t.Context(), l.Fleet.View()
		l.balancer.Decide(v, l.term)
		l.growth.Round(ctx, l.term)
		l.mover.Round(ctx, l.term)
		l.rebuilder.Round(ctx, l.term)
		l.scrubs.Decide(v, l.term)
	}
	var names []string
	for name, lull := range lulls {
		if lull.passes > 0 {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

func (l *idleLeader) beat() {
	v := l.Fleet.View()
	l.Nodes.BeginTerm(v, l.term)
	l.mover.BeginTerm(l.term)
	for _, in := range l.Reports {
		if in.Node == l.silent {
			continue
		}
		l.Nodes.Heard(v, in.Node, in.Disks)
		l.Nodes.Report(v, proto.CloneOf(in))
		l.Serving.Report(v.Node(in.Node), in)
		in.UsageBase = l.Nodes.Usage.Apply(v, in)
		for _, c := range in.Contents {
			c.Used = nil
		}
	}
}

func (l *idleLeader) expect(d time.Duration, want string) {
	l.t.Helper()
	if got := l.passesIn(d); got != want {
		l.t.Fatalf("within %v, the loops %q visited the volumes, want %q", d, got, want)
	}
}

func (l *idleLeader) drain(disk *metapb.Disk) {
	l.Commit(&metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Disks: []string{disk.Id}, Mark: metapb.MarkDisks_DRAINED}}})
}

const (
	allLoops    = "balancer growth mover rebuilder scrubs"
	nodeReaders = "balancer mover rebuilder scrubs"
)

func TestIdleRoundsVisitNoVolumes(t *testing.T) {
	l := newIdleLeader(t)
	l.expect(longestLull/2, "")
	l.expect(longestLull/2, allLoops)
}

func TestChangesEndALull(t *testing.T) {
	volume := statetest.VolumeID(0)
	disk := func(l *idleLeader) *metapb.Disk { return l.Reports[1].Disks[0] }
	for name, c := range map[string]struct {
		want   string
		change func(*idleLeader)
	}{
		"command":       {allLoops, func(l *idleLeader) { l.Attach(4, "n4") }},
		"term":          {allLoops, func(l *idleLeader) { l.term++ }},
		"failed disk":   {nodeReaders, func(l *idleLeader) { disk(l).State = metapb.Disk_FAILED }},
		"hung disk":     {nodeReaders, func(l *idleLeader) { disk(l).Impairment = metapb.Disk_HUNG }},
		"free space":    {nodeReaders, func(l *idleLeader) { disk(l).Available -= disk(l).Capacity / 50 }},
		"a few bytes":   {"", func(l *idleLeader) { disk(l).Available += 4096 }},
		"condition":     {nodeReaders, func(l *idleLeader) { l.Reports[1].Conditions = []*metapb.Condition{{Object: "node n1"}} }},
		"replica port":  {nodeReaders, func(l *idleLeader) { l.Reports[1].ReplicaPorts = map[string]bool{"n2": false} }},
		"flapping node": {nodeReaders, func(l *idleLeader) { l.Reports[1].FreezeAges = []int64{4, 3, 2, 1} }},
		"failed probe":  {nodeReaders, func(l *idleLeader) { l.silent = "n1"; l.Nodes.ProbeFailed("n1", l.now) }},
		"brief outage":  {nodeReaders, func(l *idleLeader) { l.Nodes.ProbeFailed("n1", l.now) }},
		"usage":         {"growth mover", func(l *idleLeader) { l.Reports[1].Contents[0].Used = map[string]int64{volume.String(): 1} }},
		"unready node":  {"balancer", func(l *idleLeader) { l.Reports[1].Unready = true }},
		"load":          {"balancer", func(l *idleLeader) { l.Serving.AddLoad(volume, "n2") }},
		"entry":         {"balancer", func(l *idleLeader) { l.Serving.SetEntry(volume, "n2") }},
		"waiting write": {"mover", func(l *idleLeader) { l.mover.noteWaiting(planner.Waiting{Volume: volume, Disk: disk(l).Id}) }},
		"placement":     {"growth", func(l *idleLeader) { l.growth.recent = map[block.VolumeID]firstPlacement{volume: {}} }},
		"interval":      {"scrubs", func(l *idleLeader) { l.scrubs.Interval *= 2 }},
	} {
		t.Run(name, func(t *testing.T) {
			l := newIdleLeader(t)
			c.change(l)
			l.expect(time.Second, c.want)
		})
	}
}

func TestSilenceEndsALull(t *testing.T) {
	l := newIdleLeader(t)
	l.silent = "n1"
	l.expect(downAfter-time.Second, "")
	l.expect(time.Second, nodeReaders)
	l.expect(time.Minute, "")
	l.silent = ""
	l.expect(time.Second, nodeReaders)
	l.expect(stableAfter-time.Second, "")
	l.expect(time.Second, "balancer")
}

func TestDeadlinesEndALull(t *testing.T) {
	l := newIdleLeader(t)
	l.scrubs.Interval = 2*stableAfter + time.Minute
	l.Serving.SetGaveUp(l.Fleet.View().Node("n1"), l.now.Add(30*time.Second-gaveUpTime))
	l.expect(time.Second, "balancer scrubs")
	l.expect(28*time.Second, "")
	l.expect(time.Second, "balancer")
	l.expect(29*time.Second, "")
	l.expect(time.Second, "scrubs")
}

func TestConsumerThatHasStayedEndsALull(t *testing.T) {
	l := newIdleLeader(t)
	l.mover.LocalityAfter = time.Minute
	id := statetest.VolumeID(4).String()
	changes := &metapb.Policy{Locality: metapb.Policy_CONSUMER}
	l.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: id, Changes: changes}}})
	attachment := &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: id, Node: "n9", Token: make([]byte, 32)}
	l.Commit(&metapb.Command{Time: l.now.UnixNano(), Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: attachment}}})
	l.passesIn(time.Minute - time.Second)
	if work := l.mover.LastPlan().Active; len(work) > 0 {
		t.Fatalf("too early: %+v", work)
	}
	l.passesIn(time.Second)
	if work := l.mover.LastPlan().Active; len(work) != 1 || work[0].Reason != metapb.Move_LOCALITY {
		t.Errorf("the plan is %+v", work)
	}
}

// Nothing that these rounds decide is committed, so they must decide it again.
func TestWorkPreventsALull(t *testing.T) {
	l := newIdleLeader(t)
	l.silent, l.scrubs.Interval = "n1", time.Second
	l.drain(l.Reports[1].Disks[0])
	l.Attach(5, "n6") // its primary is n5
	l.Commit(&metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: "n5", Cordoned: true}}})
	l.passesIn(2 * downAfter)
	l.expect(time.Second, nodeReaders)
}

// A new leader balances nothing until its history covers the lag of the reports.
func TestMoverRestsOnlyWithACompleteHistory(t *testing.T) {
	l := newIdleLeader(t)
	l.term++
	l.passesIn(2 * time.Second)
	l.expect(time.Second, "mover")
}
