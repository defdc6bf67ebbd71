package service

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestAFailedDiskOfThreeBlocksNoFirstWrite(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	testkit.Check(t, w.tryCreate("v", 8*gib, &metapb.Policy{Replicas: 3}))
	p := w.serve(w.volume("v").Volume.Id, "n1", d...)
	p.commit(d...)
	d[2].State = metapb.Disk_FAILED
	w.beat(d...)
	testkit.Check(t, p.markOut(d[2], false))
	if placed, err := p.placeExtentGroups(1); err != nil || len(placed.ExtentGroups[0].Disks) != 2 {
		t.Fatalf("got %v, %v", placed, err)
	}
	p.commitExtentGroup(1, d[:2]...)
	if p.markOut(d[1], false) == nil {
		t.Error("the primary's word alone has left one replica of three")
	}
	w.wantCauses("DiskFailed 1/0")
	wantError(t, w.tryCreate("new", gib, &metapb.Policy{Replicas: 3}), block.ErrPrecondition, "repair or replace the disk")

	d[1].State = metapb.Disk_FAILED
	w.beat(d...)
	wantError(t, second(p.placeExtentGroups(2)), block.ErrPrecondition)
}

func TestTheStateMachineSwapsNoLastReplica(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	w.serve(w.createReplicated("v", 2).Id, "n1", d...).commit(d...)
	testkit.Check(t, w.service.commitRemoval(t.Context(), d[1].Id, true))
	wantError(t, w.service.commitRemoval(t.Context(), d[0].Id, true), block.ErrInUse)
	w.restart()
	w.beat(d[0])
	says(t, w.status(), "disk "+d[1].Id, "n2:/disk2", "awaits its replacement")

	w.clock.pass(time.Minute)
	in := &metapb.SwapDiskRequest{Disk: d[1].Id}
	wantError(t, second(w.SwapDisk(t.Context(), in)), block.ErrPrecondition, "is down")
	in.Previous = &metapb.SwapProgress{Stage: metapb.SwapProgress_RELEASED}
	if p, err := w.SwapDisk(t.Context(), in); p.GetWaiting() != "node n2 is down" {
		t.Errorf("a running swap does not outlast the node's shutdown: %v, %v", p, err)
	}
}
