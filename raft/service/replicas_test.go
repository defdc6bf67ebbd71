package service

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// clusterOf is a world with nodes n1, n2, ... in racks of their own, each with one disk.
func clusterOf(t *testing.T, nodes int) (*world, []*metapb.Disk) {
	t.Helper()
	w, disks := newWorld(t), []*metapb.Disk(nil)
	for i := range nodes {
		disks = append(disks, disk(i+1, 100*gib))
	}
	w.beat(disks...)
	return w, disks
}

// beat sends heartbeats for the nodes of the given disks: disk 2 belongs to n2.
func (w *world) beat(disks ...*metapb.Disk) {
	w.t.Helper()
	for _, d := range disks {
		n := strings.TrimPrefix(d.Path, "/disk")
		w.registerIn("r"+n, "n"+n, d)
	}
}

func (w *world) createReplicated(name string, replicas uint32) *metapb.Volume {
	w.t.Helper()
	v, err := w.CreateVolume(w.t.Context(), &metapb.CreateVolumeRequest{Name: name, Size: gib, Policy: &metapb.Policy{Replicas: replicas}})
	testkit.Check(w.t, err)
	return v
}

func ids(disks ...*metapb.Disk) (list []string) {
	for _, d := range disks {
		list = append(list, d.Id)
	}
	return list
}

func (p *primary) commit(disks ...*metapb.Disk) {
	p.w.t.Helper()
	p.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Index: 0, Disks: ids(disks...)}}}})
}

func (p *primary) markOut(d *metapb.Disk, restarted bool) error {
	// The minimum replica count that the primary sends is ignored.
	return p.propose(&metapb.ProposeRequest{Command: &metapb.ProposeRequest_MarkOut{MarkOut: &metapb.MarkOut{DiskId: d.Id, Restarted: restarted, Least: 1}}})
}

// H51, H97: two of three replicas suffice. One suffices only if the other two report a restart
// themselves or are also unreachable from the leader, since the primary may be the isolated node.
func TestH51H97WhoMayLeave(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n1", d...)
	p.commit(d...)
	refused := func(when string) {
		t.Helper()
		err := p.markOut(d[1], false)
		if !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "would have 1 of the 2 in-sync replicas") || !strings.Contains(err.Error(), "start the servers") {
			t.Fatalf("%s: %v", when, err)
		}
	}
	testkit.Check(t, p.markOut(d[2], false))
	testkit.Check(t, p.markOut(d[2], false)) // again
	refused("two are left")

	testkit.Check(t, p.markOut(d[1], true))
	p.must(&metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: p.replica(d[1])}})
	refused("it came back")

	w.clock.pass(time.Minute)
	w.beat(d[0], d[1])
	refused("another node is down")
	w.clock.pass(time.Minute)
	w.beat(d[0])
	w.restart() // a new leader gives every node time to send a heartbeat
	refused("nobody has listened yet")
	w.clock.pass(time.Minute)
	w.beat(d[0])
	testkit.Check(t, p.markOut(d[1], false))
	w.clock.pass(time.Minute)
	if err := p.markOut(d[0], true); !errors.Is(err, block.ErrPrecondition) { // H96
		t.Errorf("the last one left: %v", err)
	}
}

// A disk that its own node reports as failed counts as restarted: its unsynced data is lost.
func TestFailedDiskLeaves(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n1", d...)
	p.commit(d...)
	testkit.Check(t, p.markOut(d[2], false))
	d[1].State, d[1].Problem = metapb.Disk_FAILED, "it clicks"
	w.beat(d[1])
	if err := p.markOut(d[1], false); err != nil {
		t.Error(err)
	}
}

// Extent groups are still placed while a node is down, including that node's replica.
func TestPlaceRunsWhileANodeIsDown(t *testing.T) {
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n1", d[0], d[1])
	place := func() ([]string, error) {
		ctx, cancel := contextFor(t, 300*time.Millisecond) // clients try again what is unavailable
		defer cancel()
		r, err := w.PlaceRuns(ctx, &metapb.PlaceRunsRequest{VolumeId: v.Id, Generation: p.fence.Generation, ExtentGroups: []uint32{0}})
		if err != nil {
			return nil, err
		}
		return r.ExtentGroups[0].Disks, nil
	}
	w.clock.pass(time.Minute)
	w.beat(d[0], d[1])
	placed, err := place()
	if err != nil || len(placed) != 3 || placed[0] != d[0].Id || placed[2] != d[2].Id {
		t.Fatalf("placed on %v, %v", placed, err)
	}
	p.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Disks: placed}},
		Replicas: []*metapb.Replica{{DiskId: d[2].Id, State: metapb.Replica_OUT}}}})
	if m := w.volume("v").Replicas; m[2].State != metapb.Replica_OUT || m[2].Incarnation != nil {
		t.Errorf("members %v", m)
	}
	w.createReplicated("w", 3)
	v, p = w.volume("w").Volume, w.serve(w.volume("w").Volume.Id, "n1", d[0])
	w.clock.pass(time.Minute)
	w.beat(d[0])
	if placed, err := place(); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "1 of 3 nodes") {
		t.Errorf("with one node of three: %v, %v", placed, err)
	}
}

// Nodes with a replica may serve, the best first. A node with a stale replica redirects its client
// to an in-sync one.
func TestWhoServesCopies(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 4)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n2", d[:3]...)
	p.commit(d[:3]...)
	testkit.Check(t, p.markOut(d[2], false))
	endpoints := func(want ...string) {
		t.Helper()
		var got []string
		for _, e := range w.attach("v", "c1").Endpoints {
			got = append(got, e.Node)
		}
		if !slices.Equal(got, want) {
			t.Errorf("endpoints %v, not %v", got, want)
		}
	}
	grant := func(node string, want error, says string) {
		t.Helper()
		_, err := w.Grant(t.Context(), &metapb.GrantRequest{VolumeId: v.Id, Node: node, Process: proc})
		if !errors.Is(err, want) || want == nil && err != nil || err != nil && !strings.Contains(err.Error(), says) {
			t.Errorf("grant to %s: %v", node, err)
		}
	}
	endpoints("n2", "n1", "n3")
	grant("n1", block.ErrInUse, `served by node "n2"`)
	grant("n4", block.ErrPrecondition, `connect to node one of ["n1" "n2" "n3"]`)

	w.clock.pass(time.Minute)
	w.beat(d[0], d[2], d[3])
	endpoints("n1", "n3", "n2")
	grant("n3", block.ErrPrecondition, `is out of sync; connect to node "n1"`)
	grant("n1", nil, "")
	w.clock.pass(time.Minute)
	w.beat(d[2], d[3])
	grant("n3", nil, "") // the others may be down for the leader only
}

// A volume that has a disk which is out is degraded, and the status says so, with what to do.
func TestDegradedVolumes(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	for i := range conditionsNamed + 2 {
		v := w.createReplicated(fmt.Sprintf("v%02d", i), 2)
		p := w.serve(v.Id, "n1", d...)
		p.commit(d...)
		testkit.Check(t, p.markOut(d[1], false))
	}
	expect := func(list []*metapb.Condition, count int, says ...string) {
		t.Helper()
		list = slices.DeleteFunc(slices.Clone(list), func(c *metapb.Condition) bool { return !strings.Contains(c.Problem, "degraded") })
		if len(list) != count || !strings.HasPrefix(list[0].Object, "volume v") {
			t.Fatalf("%d conditions, not %d: %v", len(list), count, list)
		}
		for _, s := range says {
			if !strings.Contains(list[0].Problem+" "+list[0].Remedy, s) {
				t.Errorf("%v does not say %q", list[0], s)
			}
		}
	}
	status, err := w.GetStatus(t.Context(), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	expect(status.Conditions, conditionsNamed+1, "newer writes are missing on disk n2:/disk2 (d0020000)", "resyncs automatically", "primary, node n1")
	if last := status.Conditions[len(status.Conditions)-1]; !strings.HasPrefix(last.Problem, "2 more volumes are degraded") {
		t.Errorf("the last says %v", last)
	}
	nodes, err := w.ListNodes(t.Context(), &metapb.ListNodesRequest{})
	testkit.Check(t, err)
	for _, n := range nodes.Nodes {
		if want := map[string]int64{"n2": conditionsNamed + 2}[n.Name]; n.Outdated != want {
			t.Errorf("node %s lacks writes of %d copies, not %d", n.Name, n.Outdated, want)
		}
	}
	w.clock.pass(time.Minute)
	w.beat(d[0])
	g := w.volume("v00")
	expect(g.Conditions, 1, "Start `gabion server` with disk n2:/disk2 (d0020000)")
	if len(g.Places) != 2 || g.Places[1].Node != "n2" || g.Places[1].Rack != "r2" || g.Places[1].Path != "/disk2" {
		t.Errorf("places %v", g.Places)
	}
}

// n1 serves a volume whose only part was placed on n2, because n1's disk is full. n1's server
// restarts.
func TestPrimaryWithoutACopyRestarts(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	v := w.createReplicated("v", 1)
	p := w.serve(v.Id, "n1")
	d[0].State, d[0].Available = metapb.Disk_FULL, 0
	w.beat(d...)
	r, err := w.PlaceRuns(t.Context(), &metapb.PlaceRunsRequest{VolumeId: v.Id, Generation: p.fence.Generation, ExtentGroups: []uint32{0}})
	if err != nil || r.ExtentGroups[0].Disks[0] != d[1].Id {
		t.Fatalf("placed on %v: %v", r, err)
	}
	p.commit(d[1])
	w.clock.pass(time.Minute)
	w.beat(d...)
	if at := w.primary(v.Id); w.grant(v.Id, at) != nil {
		t.Errorf("%s is to serve, and refused: %v", at, w.grant(v.Id, at))
	}
}

// n1 was the last primary of v. While v is unused, n1's failed disk is replaced.
func TestPrimaryGotANewDisk(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	v := w.createReplicated("v", 2)
	w.serve(v.Id, "n1", d...).commit(d...)
	w.clock.pass(time.Minute)
	w.beat(d[1])
	w.registerIn("r1", "n1", disk(3, 100<<30))
	w.clock.pass(5 * time.Second)
	w.registerIn("r1", "n1", disk(3, 100<<30))
	w.beat(d[1])
	if at := w.primary(v.Id); w.grant(v.Id, at) != nil {
		t.Errorf("%s is to serve, and refused: %v", at, w.grant(v.Id, at))
	}
}
