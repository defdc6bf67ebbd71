package leader

import (
	"errors"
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
		disks := []string{l.Fleet.View().Replicas(id)[0].GetDiskId()}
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

// The deleted v5 and v6 are in the way. Neither can leave the blocked disks.
func TestRemovalSparesAllOrNothing(t *testing.T) {
	type C = *reclaimCase
	for name, row := range map[string]struct {
		change         func(C)
		disks, blocked []int // by node
		want           string
	}{
		"both may go":             {func(C) {}, []int{6}, []int{6}, "drop v5, drop v6"},
		"they leave two disks":    {func(C) {}, []int{6, 7}, []int{6, 7}, "drop v5, drop v6, drop v5, drop v6"},
		"another disk is blocked": {func(C) {}, []int{6}, []int{7}, ""},
		"a last copy may return":  {func(c C) { c.others(6, func(m *metapb.Replica) { m.State = metapb.Replica_OUT }); c.stop("n6") }, []int{6}, []int{6}, ""},
		"without a quorum":        {func(c C) { c.err = block.ErrUnavailable }, []int{6}, []int{6}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c := newReclaimCase(t)
			plan, volumes := &Plan{ByVolume: map[block.VolumeID][]planner.Problem{}}, map[string]bool{}
			for _, i := range []int{5, 6} {
				c.surplus(i, 1)
				id := statetest.VolumeID(i)
				volumes[id.String()] = true
				for _, node := range row.blocked {
					plan.ByVolume[id] = append(plan.ByVolume[id], planner.Problem{Disk: c.Reports[node].Disks[0].Id, Blocked: true})
				}
			}
			var disks []string
			for _, node := range row.disks {
				disks = append(disks, c.Reports[node].Disks[0].Id)
			}
			row.change(c)
			if err := c.reclaimer.ForRemoval(t.Context(), disks, volumes, plan); !errors.Is(err, c.err) {
				t.Errorf("got %v, want %v", err, c.err)
			}
			c.expectIn(0, row.want)
		})
	}
}
