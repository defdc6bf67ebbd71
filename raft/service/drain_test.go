package service

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) drain(in *metapb.DrainRequest) []*metapb.Disk {
	w.t.Helper()
	r, err := w.Drain(w.t.Context(), in)
	testkit.Check(w.t, err)
	return r.Disks
}

// says fails unless some condition of a list is about an object and has all these words.
func says(t *testing.T, list []*metapb.Condition, object string, words ...string) {
	t.Helper()
	for _, c := range list {
		text := c.Problem + " " + c.Remedy
		if c.Object == object && !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) }) {
			return
		}
	}
	t.Errorf("nothing says %q of %s: %v", words, object, list)
}

func (w *world) status() []*metapb.Condition {
	w.t.Helper()
	s, err := w.GetStatus(w.t.Context(), &metapb.GetStatusRequest{})
	testkit.Check(w.t, err)
	wantExplained(w.t, s)
	w.wantDisksNamed(s)
	return s.Conditions
}

// replace migrates an extent group off a leaving disk, as the primary does.
func (p *primary) replace(group uint32) ([]string, error) {
	p.w.t.Helper()
	p.w.plan()
	next, err := p.w.ReplaceDisk(p.w.t.Context(), &metapb.ReplaceDiskRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, ExtentGroup: group})
	if err != nil {
		return nil, err
	}
	was := p.refresh().ExtentGroups[group].Disks
	c := &metapb.MoveExtentGroup{ExtentGroup: next}
	for _, d := range next.Disks {
		if !slices.Contains(was, d) {
			c.Replicas = append(c.Replicas, p.replica(&metapb.Disk{Id: d}))
		}
	}
	p.must(&metapb.ProposeRequest_MoveExtentGroup{MoveExtentGroup: c})
	return next.Disks, nil
}

// A node is drained and then removed.
func TestDrain(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 4)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n1", d[:3]...)
	p.commit(d[:3]...)
	if got := w.drain(&metapb.DrainRequest{Node: "n3"}); len(got) != 1 || got[0].Id != d[2].Id || !got[0].Drained || got[0].ExtentGroups != 1 {
		t.Fatalf("drained: %v", got)
	}
	w.plan()
	before := w.index()
	d[2].Available -= 1 << 20
	w.beat(d[2]) // what a node reports says nothing of it
	if w.index() != before {
		t.Error("a disk that is drained makes an entry with each report")
	}
	says(t, w.status(), "disk "+d[2].Id, "n3:/disk3 (d0030000) is draining", "1 extent group of 1 volume", "Do not remove the disk yet")
	shown := w.volume("v")
	if !shown.Replicas[2].Leaving || shown.Places[2].ExtentGroups != 1 {
		t.Errorf("members %v, places %v", shown.Replicas, shown.Places)
	}
	says(t, shown.Conditions, "volume v", "n3:/disk3 (d0030000) is draining", "moves automatically")

	d[3].State, d[3].Available = metapb.Disk_FULL, 0
	w.beat(d[3])
	if disks, err := p.replace(0); err != nil || disks[2] != d[2].Id {
		t.Fatalf("moved to %v although no disk has room: %v", disks, err)
	}
	says(t, w.status(), "disk "+d[2].Id, "Volume v cannot move: no disk in a rack", "add disks to node n4")
	if r := w.rebalance(); r.Blocked != 1 || r.Obstacles[0].DiskId != d[2].Id || !strings.Contains(r.Obstacles[0].Remedy, "node n4") {
		t.Errorf("obstacles: %v", r)
	}
	d[3].State, d[3].Available = metapb.Disk_ONLINE, d[3].Capacity
	w.beat(d[3])
	if disks, err := p.replace(0); err != nil || !slices.Equal(disks, []string{d[0].Id, d[1].Id, d[3].Id}) {
		t.Fatalf("moved to %v, %v", disks, err)
	}
	if disks, err := p.replace(0); err != nil || disks[2] != d[3].Id {
		t.Errorf("what does not leave moved to %v, %v", disks, err)
	}
	says(t, w.status(), "disk "+d[2].Id, "is drained and holds no volume data: it can be removed", "`gabion node remove n3`", "--undo")
	if m := w.volume("v").Replicas; len(m) != 3 || m[2].DiskId != d[3].Id {
		t.Errorf("a disk without data is shown as a copy: %v", m)
	}
	if err := w.grant(v.Id, "n3"); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a node without data is to serve: %v", err)
	}

	w.clock.pass(time.Minute)
	w.beat(d[0], d[1], d[3])
	says(t, w.status(), "node n3", "run `gabion node remove n3`")
	if _, err := w.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n3"}); err != nil {
		t.Fatal(err)
	}
	if list := w.status(); len(list) != 0 {
		t.Errorf("something is wrong still: %v", list)
	}
	w.beat(d[2])
	if m := p.refresh().Replicas; !m[2].Leftover || m[2].Leaving || m[3].Leftover {
		t.Errorf("the disk turned up again: %v", m)
	}
}

// A drain that could never finish is refused, with the remedy.
func TestDrainRefused(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 3)
	w.serve(v.Id, "n1", d...).commit(d...)
	for _, c := range []struct {
		in   *metapb.DrainRequest
		want error
		says string
	}{
		{&metapb.DrainRequest{}, block.ErrInvalid, "either a node or a disk"},
		{&metapb.DrainRequest{Node: "n1", Disk: d[0].Id}, block.ErrInvalid, "either a node or a disk"},
		{&metapb.DrainRequest{Node: "n9"}, block.ErrNotFound, "gabion node list"},
		{&metapb.DrainRequest{Disk: "nonsense"}, block.ErrNotFound, "gabion disk list"},
		{&metapb.DrainRequest{Node: "n2"}, block.ErrPrecondition, `volume "v" needs 3 nodes with a usable disk (one per replica), but this drain would leave 2: add a node`},
		{&metapb.DrainRequest{Disk: d[1].Id}, block.ErrPrecondition, "add a node with a disk first"},
	} {
		if _, err := w.Drain(t.Context(), c.in); !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%v: %v", c.in, err)
		}
	}
	w.registerIn("r2", "n2", d[1], disk(7, 100*gib)) // another disk of that node will do
	if got := w.drain(&metapb.DrainRequest{Disk: d[1].Id}); len(got) != 1 || !got[0].Drained {
		t.Errorf("drained: %v", got)
	}
	w.plan()
	before := w.index()
	w.drain(&metapb.DrainRequest{Disk: d[1].Id})
	if w.index() != before {
		t.Error("what is drained was drained again")
	}
	if got := w.drain(&metapb.DrainRequest{Disk: d[1].Id, Undo: true}); got[0].Drained {
		t.Errorf("undone: %v", got)
	}
	w.register("n8")
	if got := w.drain(&metapb.DrainRequest{Node: "n8"}); len(got) != 0 {
		t.Errorf("a node without disks: %v", got)
	}
}

func TestDrainNeedsADiskOfTheType(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	makeFast := func(d *metapb.Disk) {
		if _, err := w.SetDisk(t.Context(), &metapb.SetDiskRequest{Disk: d.Id, Type: "fast"}); err != nil {
			t.Fatal(err)
		}
	}
	makeFast(d[0])
	v, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "v", Size: gib, Policy: &metapb.Policy{DiskType: "fast"}})
	testkit.Check(t, err)
	w.serve(v.Id, "n1", d[0]).commit(d[0])
	if _, err := w.Drain(t.Context(), &metapb.DrainRequest{Node: "n1"}); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), `of type "fast"`) {
		t.Errorf("draining the only disk of a type: %v", err)
	}
	makeFast(d[1])
	w.drain(&metapb.DrainRequest{Node: "n1"})
}
