package service

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A revert whose caller has gone, and whose snapshot has lost its primary, gets another primary and
// never expires.
func TestRevertOutlivesItsCaller(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 3)
	snapshot := w.serve(v, "n2", d...).snapshotNow("v", "snap", true)
	_, id, err := query.VolumeByID(w.service.store.view(), snapshot)
	wantError(t, err, nil)
	in := &metapb.RevertVolumeRequest{VolumeId: v, SnapshotId: snapshot, Version: w.volume("v").Volume.Version}
	ctx, cancel := context.WithCancel(t.Context())
	gone := make(chan error)
	go func() { _, err := w.service.RevertVolume(ctx, in); gone <- err }()
	_, err = w.service.store.machine.until(t.Context(), func(v *metadata.View) bool { return len(v.Volume(id).GetPendingClones()) > 0 })
	wantError(t, err, nil)
	cancel()
	if <-gone == nil {
		t.Fatal("the call succeeded before the clone")
	}

	all[1].server.Stop()
	w.clock.pass(time.Minute)
	w.hear(d[0], all[0])
	w.hear(d[2], all[2])
	c := w.service.leader.Rebuilder
	state, _ := w.node.Leadership()
	c.Round(t.Context(), state.Term)
	node := w.service.store.view().Grant(id).GetNode()
	if node == "n2" {
		t.Fatal("the snapshot's primary was not replaced")
	}
	collector, now := &leader.CloneCollector{Env: w.service.leader.Clones.Env}, w.clock.Now()
	collector.Clock = func() time.Time { return now }
	for range 3 * abandonedAfter / leader.MaintainEvery {
		collector.Round(t.Context(), state.Term)
		now = now.Add(leader.MaintainEvery)
	}
	says(t, w.volume("v").Conditions, "volume v", "being reverted to snapshot snap")
	says(t, w.status(), "volume v", "being reverted to snapshot snap")
	w.wantCauses("NodeDown 1/0", "RevertSlow 1/1")

	p := w.serve(snapshot, node, d...)
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	entries := w.index()
	if vol, err := w.RevertVolume(t.Context(), in); err != nil || vol.Revert.Pending || w.index() != entries {
		t.Errorf("the repeated call: %v, %v", vol, err)
	}
}

func TestRevertNeedsAReachableSnapshot(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 3)
	p := w.serve(v, "n2", d...)
	wantError(t, p.markOut(d[0], true), nil)
	snapshot := p.snapshotNow("v", "snap", true)
	all[1].server.Stop()
	all[2].server.Stop()
	w.clock.pass(time.Minute)
	w.hear(d[0], all[0])
	_, err := w.RevertVolume(t.Context(), &metapb.RevertVolumeRequest{VolumeId: v, SnapshotId: snapshot, Version: w.volume("v").Volume.Version})
	wantError(t, err, block.ErrPrecondition, "was not reverted", "no reachable in-sync replica")
	if got := w.volume("v"); got.Volume.Revert != nil || got.AllocatedExtents == 0 {
		t.Errorf("the volume lost its data: %v", got)
	}
}

// After a quorum recovery, the snapshot of an unfinished restore in place can be deleted.
func TestRevertOfASuspendedOverwriteNeedsItsSnapshot(t *testing.T) {
	t.Parallel()
	w, d, _, v := mates(t, 3)
	p := w.serve(v, "n2", d...)
	overwrite := &metapb.OverwriteVolumeRequest{VolumeId: v, SnapshotId: proc, Load: &metapb.Load{Origin: "backup"}}
	_, err := w.service.store.proposeUndo(t.Context(), &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: overwrite}})
	wantError(t, err, nil)
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	recovered, err := metadata.NewEpoch(w.service.store.view(), metadata.Epoch{Number: 1, Keep: []string{"n1"}})
	wantError(t, err, nil)
	w.create("lost", gib) // takes the log index that the new epoch has used
	w.service.store.machine.state.Restore(recovered)
	_, err = w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: proc}})
	wantError(t, err, nil)

	_, err = w.RevertVolume(t.Context(), &metapb.RevertVolumeRequest{VolumeId: v, SnapshotId: proc, Version: w.volume("v").Volume.Version})
	wantError(t, err, block.ErrNotFound)
}
