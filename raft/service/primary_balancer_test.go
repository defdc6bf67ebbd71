package service

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// balancing is a cluster of three nodes in which n1 serves the volume "v". Its nodes have no
// address, so every handover fails.
type balancing struct {
	*world
	disks      []*metapb.Disk
	id         string
	n1         *primary
	stopping   string
	overloaded []string
	balancer   *leader.Balancer
}

func newBalancing(t *testing.T) *balancing {
	w, d := clusterOf(t, 3)
	b := &balancing{world: w, disks: d, id: w.createReplicated("v", 3).Id, balancer: w.service.leader.Balancer}
	b.n1 = w.serve(b.id, "n1", d...)
	b.n1.commit(d...)
	w.consumer("in-r2", "r2", 0)
	return b
}

// after runs a round every second, and returns the last one's plan.
func (b *balancing) after(d time.Duration) (plan []primaries.Handover) {
	for range d / time.Second {
		b.clock.pass(time.Second)
		for i := range b.disks {
			node := fmt.Sprint("n", i+1)
			testkit.Must(b.ReportDisks(b.t.Context(), &metapb.ReportDisksRequest{
				Node: node, Disks: b.disks[i : i+1], Unready: node == b.stopping, Overloaded: slices.Contains(b.overloaded, node),
			}))
		}
		plan = b.balancer.Decide(b.service.store.view(), 1)
	}
	return plan
}

func (b *balancing) apply(c *metapb.Command) { testkit.Must(b.service.store.propose(b.t.Context(), c)) }

func (b *balancing) cordon(node string) {
	b.apply(&metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: node, Cordoned: true}}})
}

func TestWhereTheBalancerMovesAPrimary(t *testing.T) {
	t.Parallel()
	buffered := func(b *balancing) { b.disks[1].IoMode = "buffered" }
	for name, c := range map[string]struct {
		consumer, want string
		arrange        func(*balancing)
	}{
		"consumer's node":            {"n3", "n3", nil},
		"consumer's rack":            {"in-r2", "n2", buffered},
		"unknown consumer":           {"desk", "", nil},
		"buffered consumer":          {"n2", "", buffered},
		"cordoned primary":           {"n1", "n2", func(b *balancing) { b.cordon("n1") }},
		"cordoned target":            {"n2", "", func(b *balancing) { b.cordon("n2") }},
		"detached":                   {"", "", func(b *balancing) { b.cordon("n1") }},
		"possibly the device's host": {"desk", "n3", func(b *balancing) { b.cordon("n1"); buffered(b) }},
		"target stops":               {"n2", "", func(b *balancing) { b.stopping = "n2" }},
		"third replica stops":        {"n2", "", func(b *balancing) { b.stopping = "n3" }},
		"third replica is down":      {"n2", "", func(b *balancing) { b.disks = b.disks[:2] }},
		"third replica resyncs":      {"n2", "", func(b *balancing) { wantError(b.t, b.n1.markOut(b.disks[2], true), nil) }},
		"third replica is out and down": {"n2", "n2", func(b *balancing) {
			wantError(b.t, b.n1.markOut(b.disks[2], true), nil)
			b.disks = b.disks[:2]
		}},
		"target gave up": {"n1", "", func(b *balancing) {
			testkit.Must(b.Resign(b.t.Context(), &metapb.ResignRequest{VolumeId: b.id, Generation: b.n1.fence.Generation}))
		}},
		"pinned": {"n2", "", func(b *balancing) {
			testkit.Must(b.MoveVolume(b.t.Context(), &metapb.MoveVolumeRequest{Volume: byID(b.id), Node: "n1"}))
			wantError(b.t, b.grant(b.id, "n1"), nil)
		}},
		"paused": {"n2", "", func(b *balancing) {
			paused := true
			b.apply(&metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: &paused}}})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			b, got := newBalancing(t), ""
			if c.arrange != nil {
				c.arrange(b)
			}
			if c.consumer != "" {
				b.attachAs(&metapb.AttachRequest{Volume: byID(b.id), Node: c.consumer, Device: true})
			}
			if plan := b.after(2 * stableAfter); plan != nil {
				got = plan[0].To.Node
			}
			if got != c.want {
				t.Errorf("it goes to %q, want %q", got, c.want)
			}
		})
	}
}

func TestPrimariesLeaveTheirConsumerOnlyInAShortage(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	for i := range 32 {
		id := b.createReplicated(fmt.Sprint("v", i), 3).Id
		b.serve(id, "n1", b.disks...).commit(b.disks...)
		if first := b.attach(fmt.Sprint("v", i), "n1").Endpoints[0].Node; first != "n1" {
			t.Fatalf("client %d is sent to %s", i, first)
		}
	}
	for _, c := range []struct {
		overloaded []string
		handovers  int
	}{{nil, 0}, {[]string{"n2"}, 0}, {[]string{"n1"}, 17}, {[]string{"n1", "n2", "n3"}, 0}} {
		b.overloaded = c.overloaded
		if plan := b.after(2 * stableAfter); len(plan) != c.handovers {
			t.Errorf("with %v overloaded, %d primaries move, want %d", c.overloaded, len(plan), c.handovers)
		}
	}
}

func TestBalancerWaits(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	b.attach("v", "n2")
	waits := func(what string, d time.Duration) []primaries.Handover {
		t.Helper()
		early, plan := b.after(d-time.Second), b.after(time.Second)
		if early != nil || plan == nil {
			t.Fatalf("%s: plans %v just before %v, then %v", what, early, d, plan)
		}
		return plan
	}
	waits("new leader", stableAfter+time.Second)
	b.stopping = "n2"
	b.after(time.Second)
	b.stopping = ""
	plan := waits("returned node", stableAfter+time.Second)
	for attempt := range 3 {
		b.balancer.CarryOut(t.Context(), plan)
		waits("failed handover", firstHandoverWait<<attempt)
	}
}

func TestNewPrimariesFollowConsumersAndLoad(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	b.attach("v", "n3")
	if next := testkit.Must(b.resign(b.id, "")); next != "n3" {
		t.Errorf("the successor is %s", next)
	}
	sentTo := func(volume, consumer string) string {
		b.createReplicated(volume, 3)
		return b.attach(volume, consumer).Endpoints[0].Node
	}
	if node, rack := sentTo("a", "n3"), sentTo("b", "in-r2"); node != "n3" || rack != "n2" {
		t.Errorf("the first primaries are %s and %s", node, rack)
	}
	loads := map[string]int{"n2": 1, "n3": 2}
	for i := range 12 {
		loads[sentTo(fmt.Sprint("v", i), "desk")]++
	}
	if slices.Max(slices.Collect(maps.Values(loads))) > 6 { // a concurrent recount may miss one
		t.Errorf("clients were sent to %v", loads)
	}
}
