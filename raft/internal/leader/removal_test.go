package leader

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRemovalSparesBackupSnapshotsIfItCan(t *testing.T) {
	for _, c := range []struct{ inTheWay, lost, blocked, stays bool }{
		{stays: true},
		{inTheWay: true},
		{inTheWay: true, lost: true, stays: true},
		{inTheWay: true, lost: true, blocked: true},
	} {
		l, id := newIdleLeader(t), statetest.VolumeID(7)
		disks := []string{l.Fleet.View().Copies(id)[0].GetDiskId()}
		release := &metapb.UndoCommand_Release{Release: &metapb.ReleaseSnapshotRequest{SnapshotId: id.String()}}
		l.Commit(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: release}}})
		if c.lost {
			l.Commit(&metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Disks: disks, Mark: metapb.MarkDisks_LOST}}})
		}
		r := &Reclaimer{Env: l.Env}
		r.Propose = l.commit
		plan := &Plan{ByVolume: map[block.VolumeID][]planner.Problem{id: {{Disk: disks[0], Blocked: c.blocked}}}}
		testkit.Check(t, r.ForRemoval(t.Context(), disks, map[string]bool{id.String(): c.inTheWay}, plan))
		if stays := l.Fleet.View().Volume(id) != nil; stays != c.stays {
			t.Errorf("%+v: the snapshot stays: %t", c, stays)
		}
	}
}
