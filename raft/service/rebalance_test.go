package service

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// plan runs a round of planning now.
func (w *world) plan() {
	w.t.Helper()
	if _, err := w.service.leader.PlanRound(); err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) rebalance() *metapb.GetRebalanceResponse {
	w.t.Helper()
	r, err := w.GetRebalance(w.t.Context(), &metapb.GetRebalanceRequest{})
	testkit.Check(w.t, err)
	return r
}

func (w *world) pause(paused bool) {
	w.t.Helper()
	if _, err := w.ConfigureRebalance(w.t.Context(), &metapb.ConfigureRebalanceRequest{Paused: &paused}); err != nil {
		w.t.Fatal(err)
	}
}

// placedVolume is a volume "v" with one extent group on the first three nodes of a cluster.
func placedVolume(t *testing.T, nodes int) (*world, []*metapb.Disk, *primary) {
	t.Helper()
	w, d := clusterOf(t, nodes)
	v, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "v", Size: 8 * gib, Policy: &metapb.Policy{Replicas: 3}})
	testkit.Check(t, err)
	p := w.serve(v.Id, "n1", d[:3]...)
	p.commit(d[:3]...)
	return w, d, p
}

// drainingVolume is a placedVolume with a planned move off n3.
func drainingVolume(t *testing.T, nodes int) (*world, []*metapb.Disk, *primary) {
	t.Helper()
	w, d, p := placedVolume(t, nodes)
	w.drain(&metapb.DrainRequest{Node: "n3"})
	w.plan()
	return w, d, p
}

func TestRebalanceShowsProgress(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 4)
	p.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Index: 1, Disks: p.disksFor(1)}}}})
	id := p.fence.VolumeId
	if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n3", Disks: d[2:3], Contents: []*metapb.DiskContent{{
		DiskId: d[2].Id, Used: map[string]int64{id: gib},
		Details: map[string]*metapb.ImageUsage{id: {Exclusive: gib, Charged: gib, ExtentGroups: []uint32{0, 1}, GroupCharged: []int64{gib / 2, gib / 2}}},
	}}}); err != nil {
		t.Fatal(err)
	}
	w.drain(&metapb.DrainRequest{Node: "n3"})
	if r := w.rebalance(); r.BytesLeft != gib || r.LeavingBytes[d[2].Id] != gib {
		t.Errorf("at the start: %v", r)
	}
	p.replace(0)
	want := &metapb.Transfer{VolumeId: id, VolumeName: "v", FromDisk: d[2].Id, ToDisk: d[3].Id, Reason: metapb.Move_DRAIN,
		State: metapb.Transfer_RUNNING, BytesDone: gib / 2, BytesLeft: gib / 2}
	if r := w.rebalance(); r.BytesDone != gib/2 || r.BytesLeft != gib/2 || r.Running != 1 || !proto.Equal(r.Transfers[0], want) {
		t.Errorf("half way: %v", r)
	}
	p.replace(1)
	w.plan()
	if r := w.rebalance(); r.BytesDone != 0 || r.BytesLeft != 0 || len(r.Transfers) != 0 {
		t.Errorf("at the end: %v", r)
	}
}

func TestPauseHoldsADrain(t *testing.T) {
	t.Parallel()
	w, d, p := drainingVolume(t, 4)
	w.pause(true)
	w.restart()
	w.beat(d...)
	if disks, err := p.replace(0); err != nil || disks[2] != d[2].Id {
		t.Errorf("moved to %v during a pause: %v", disks, err)
	}
	if r := w.rebalance(); r.Running != 0 || r.Queued != 1 || r.Transfers[0].State != metapb.Transfer_PAUSED {
		t.Errorf("paused: %v", r)
	}
	says(t, w.status(), "disk "+d[2].Id, "cannot move", "gabion rebalance resume")
	w.pause(false)
	if disks, err := p.replace(0); err != nil || disks[2] != d[3].Id {
		t.Errorf("moved to %v after the pause: %v", disks, err)
	}
}

func TestRateLimitHasAMinimum(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	for rate, want := range map[int64]error{-1: block.ErrInvalid, minRateLimit - 1: block.ErrInvalid, minRateLimit: nil, 0: nil} {
		if got, err := w.ConfigureRebalance(t.Context(), &metapb.ConfigureRebalanceRequest{Rate: &rate}); !errors.Is(err, want) || err == nil && got.Rate != rate {
			t.Errorf("rate %d: %v, %v", rate, got, err)
		}
	}
}

func TestStalledMoveGetsAnotherTarget(t *testing.T) {
	t.Parallel()
	w, _, p := drainingVolume(t, 5)
	first := p.refresh().Move.GetToDisk()
	for attempt := range stallAttempts + 1 {
		next, err := w.ReplaceDisk(t.Context(), &metapb.ReplaceDiskRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation})
		if err != nil || slices.Contains(next.Disks, first) != (attempt < stallAttempts) {
			t.Fatalf("attempt %d: %v, %v", attempt, next, err)
		}
		w.plan()
	}
}

func TestNewLeaderPlansAfterHeartbeats(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 5)
	w.restart()
	w.beat(d[:4]...)
	w.drain(&metapb.DrainRequest{Node: "n3"})
	if w.plan(); p.refresh().Move != nil {
		t.Error("a move was planned before n5 was known to be up or down")
	}
	for range 2 {
		w.clock.pass(6 * time.Second)
		w.beat(d[:4]...)
	}
	if w.plan(); p.refresh().Move.GetToDisk() != d[3].Id {
		t.Errorf("with n5 down, the move is %v", p.refresh().Move)
	}
}

// A kernel device asks, because its driver logs every write that waits.
func TestAttachmentShowsAWaitForSpace(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 3)
	w.consumer("c1", "r1", 0)
	w.attach("v", "c1")
	waits := func() bool {
		return testkit.Must(w.GetAttachment(t.Context(), &metapb.GetAttachmentRequest{Volume: byName("v"), Node: "c1"})).GetWaitsForSpace()
	}
	before := waits()
	testkit.Must(w.ReportFull(t.Context(), &metapb.ReportFullRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, DiskId: d[0].Id}))
	if after := waits(); before || !after {
		t.Errorf("waits before the report: %v; after it: %v", before, after)
	}
}

func TestFullDiskRemedies(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		nodes, full int
		want        metapb.ReportFullResponse_Remedy
		leave       error
	}{
		{4, 1, metapb.ReportFullResponse_MOVE, block.ErrPrecondition},
		{3, 1, metapb.ReportFullResponse_MARK_OUT, nil},
		{3, 2, metapb.ReportFullResponse_NONE, block.ErrPrecondition},
	} {
		t.Run(c.want.String(), func(t *testing.T) {
			w, d, p := placedVolume(t, c.nodes)
			w.pause(true) // it does not hold up a waiting write
			for _, full := range d[:c.full] {
				full.State, full.Available = metapb.Disk_FULL, 0
			}
			w.beat(d...)
			r, err := w.ReportFull(t.Context(), &metapb.ReportFullRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, DiskId: d[0].Id, ExtentGroups: []uint32{0}})
			if err != nil || r.Remedy != c.want {
				t.Fatalf("the remedy is %v, %v", r, err)
			}
			if w.plan(); p.refresh().Move.GetUrgent() != (c.want == metapb.ReportFullResponse_MOVE) {
				t.Errorf("the move is %v", p.refresh().Move)
			}
			err = p.propose(&metapb.ProposeRequest{Command: &metapb.ProposeRequest_MarkOut{MarkOut: &metapb.MarkOut{DiskId: d[0].Id, Full: true}}})
			if !errors.Is(err, c.leave) {
				t.Errorf("marking the replica out: %v, want %v", err, c.leave)
			}
			if err == nil {
				says(t, w.status(), "volume v", "degraded", "resyncs when the disk has room")
			}
		})
	}
}

func TestLargeClusterTakesRemediesFromTheLastRound(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 3)
	for i := range freshPlanVolumes {
		if _, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint("v", i), Size: 1 << 20}); err != nil {
			t.Fatal(err)
		}
	}
	for _, full := range d {
		full.State, full.Available = metapb.Disk_FULL, 0
	}
	w.beat(d...)
	for _, want := range []metapb.ReportFullResponse_Remedy{metapb.ReportFullResponse_MOVE, metapb.ReportFullResponse_NONE} {
		w.service.leader.Planning.Lock() // no round may overtake the call
		r, err := w.ReportFull(t.Context(), &metapb.ReportFullRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, DiskId: d[0].Id})
		w.service.leader.Planning.Unlock()
		if err != nil || r.Remedy != want {
			t.Fatalf("the remedy is %v, %v; want %v", r, err, want)
		}
		w.plan()
	}
}

func TestMarkOutWaitsForFreshFigures(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 3)
	w.clock.pass(time.Second)
	for _, want := range []metapb.ReportFullResponse_Remedy{metapb.ReportFullResponse_MOVE, metapb.ReportFullResponse_MARK_OUT} {
		r, err := w.ReportFull(t.Context(), &metapb.ReportFullRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, DiskId: d[0].Id})
		if err != nil || r.Remedy != want {
			t.Fatalf("the remedy is %v, %v; want %v", r, err, want)
		}
		w.beat(d[1:]...)
	}
}
