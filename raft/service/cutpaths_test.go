package service

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// withCuts runs rounds, and returns the primaries that the volume has in turn. cuts has the nodes that
// each client's server cannot reach. A server learns of them only when one of them is the primary.
func (b *balancing) withCuts(d time.Duration, cuts map[string]string, waiting bool) string {
	primary := func() string {
		return b.service.store.view().Grant(testkit.Must(metapb.ParseVolumeID("id", b.id))).GetNode()
	}
	history, knows := []string{primary()}, map[string]bool{}
	for range d / time.Second {
		for node, to := range cuts {
			blocked := strings.Contains(to, primary())
			if knows[node] = knows[node] || blocked; knows[node] {
				cut := &metapb.CutPaths{VolumeId: b.id, Nodes: strings.Fields(to), Waiting: blocked && waiting}
				testkit.Must(b.ReportCutPaths(b.t.Context(), &metapb.ReportCutPathsRequest{Node: node, Volumes: []*metapb.CutPaths{cut}}))
			}
		}
		for _, h := range b.after(time.Second) {
			if h.Waiter == "" { // the nodes have no address, so the handover itself would fail
				return strings.Join(append(history, "balanced to "+h.To.Node), " ")
			}
			b.balancer.CarryOut(b.t.Context(), []primaries.Handover{h})
			history = append(history, primary())
		}
	}
	return strings.Join(history, " ")
}

// The consumer is on n1, so the balancer would like to return the volume there.
func TestVolumeLeavesCutPathsOnce(t *testing.T) {
	t.Parallel()
	type cuts = map[string]string
	for name, c := range map[string]struct {
		cuts    cuts
		idle    bool
		arrange func(*balancing)
		want    string
	}{
		"a third node":           {cuts: cuts{"n2": "n1"}, want: "n1 n3"},
		"only the client's node": {cuts: cuts{"n2": "n1 n3"}, want: "n1 n2"},
		"no node":                {cuts: cuts{"n2": "n1 n2 n3"}, want: "n1"},
		"no client waits":        {cuts: cuts{"n2": "n1"}, idle: true, want: "n1"},
		"two clients":            {cuts: cuts{"n2": "n1", "n1": "n3"}, want: "n1 n3 n2"},
		"two clients, no node":   {cuts: cuts{"n2": "n1", "n1": "n2 n3"}, want: "n1 n3"},
		"the third is out": {cuts: cuts{"n2": "n1"}, want: "n1 n2", arrange: func(b *balancing) {
			wantError(b.t, b.n1.markOut(b.disks[2], true), nil)
		}},
		"the third is down": {cuts: cuts{"n2": "n1"}, want: "n1 n2", arrange: func(b *balancing) { b.disks = b.disks[:2] }},
		"pinned, paused and cordoned": {cuts: cuts{"n2": "n1"}, want: "n1 n3", arrange: func(b *balancing) {
			testkit.Must(b.MoveVolume(b.t.Context(), &metapb.MoveVolumeRequest{Volume: byID(b.id), Node: "n1"}))
			b.apply(&metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: new(true)}}})
			b.cordon("n3")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			b := newBalancing(t)
			if c.arrange != nil {
				c.arrange(b)
			}
			b.attach("v", "n1")
			b.after(2 * stableAfter)
			if got := b.withCuts(time.Minute, c.cuts, !c.idle); got != c.want {
				t.Errorf("the primaries are %q, want %q", got, c.want)
			}
		})
	}
}

func TestCutPathsExpire(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	b.attach("v", "n1")
	b.withCuts(3*stableAfter, map[string]string{"n2": "n1"}, true)
	if early, late := b.after(stableAfter), b.after(3*stableAfter); early != nil || len(late) != 1 || late[0].To.Node != "n1" {
		t.Errorf("after the last report, the plans are %v and %v", early, late)
	}
}

// The primary cannot reach the client's node either, and marks its replica out after the plan.
func TestDetourRechecksItsTarget(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	b.attach("v", "n1")
	b.after(2 * stableAfter)
	cut := &metapb.CutPaths{VolumeId: b.id, Nodes: []string{"n1", "n3"}, Waiting: true}
	testkit.Must(b.ReportCutPaths(t.Context(), &metapb.ReportCutPathsRequest{Node: "n2", Volumes: []*metapb.CutPaths{cut}}))
	plan := b.after(time.Second)
	if len(plan) != 1 || plan[0].To.Node != "n2" {
		t.Fatalf("the plan is %v", plan)
	}
	b.n1.refresh()
	wantError(t, b.n1.markOut(b.disks[1], true), nil)
	b.balancer.CarryOut(t.Context(), plan)
	if got := b.withCuts(0, nil, false); got != "n1" {
		t.Errorf("the primary is %s, whose replica is out", got)
	}
}

// The client's server cannot reach a node that is down for everybody.
func TestDeadNodeImpairsNoReporter(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	wantError(t, b.n1.markOut(b.disks[2], true), nil)
	b.disks = b.disks[:2]
	b.attach("v", "n2")
	var plan []primaries.Handover
	for range 6 * stableAfter / time.Second {
		cut := &metapb.CutPaths{VolumeId: b.id, Nodes: []string{"n3"}}
		testkit.Must(b.ReportCutPaths(t.Context(), &metapb.ReportCutPathsRequest{Node: "n2", Volumes: []*metapb.CutPaths{cut}}))
		plan = append(plan, b.after(time.Second)...)
	}
	if len(plan) == 0 || plan[0].To.Node != "n2" {
		t.Errorf("the primary does not follow its consumer: %v", plan)
	}
}
