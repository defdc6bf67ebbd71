package leader

import (
	"context"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (l *idleLeader) commit(_ context.Context, c *metapb.Command) (metadata.Result, error) {
	l.Commit(c)
	return metadata.Result{}, nil
}

func TestOnlyASilentClientsRestoreIsRolledBack(t *testing.T) {
	l := newIdleLeader(t)
	for i, load := range []*metapb.Load{{Origin: "silent"}, {Origin: "working"}, {Target: "offsite", Backup: "b"}} {
		c := &metapb.OverwriteVolumeRequest{VolumeId: statetest.VolumeID(4 + i).String(), SnapshotId: statetest.VolumeID(1000 + i).String(), Load: load}
		l.Commit(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: c}}}})
	}
	began, rolledBack := l.now, map[string]bool{}
	o := &Overwrites{Env: l.Env, RollBack: func(_ context.Context, vol *metapb.Volume, _ string) error {
		if rolledBack[vol.GetName()] = true; l.now.Sub(began) < loaderSilence {
			t.Fatalf("%s was rolled back after %v", vol.GetName(), l.now.Sub(began))
		}
		return nil
	}}
	for ; l.now.Sub(began) <= loaderSilence; l.now = l.now.Add(MaintainEvery) {
		o.Loaders.Requested(statetest.VolumeID(5).String())
		testkit.Check(t, o.Round(t.Context(), l.term))
	}
	if len(rolledBack) != 1 || !rolledBack["v4"] {
		t.Errorf("rolled back: %v", rolledBack)
	}
}
