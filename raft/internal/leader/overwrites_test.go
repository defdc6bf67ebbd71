package leader

import (
	"context"
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A client's restore in place has been silent for the limit. Rows edit the state in place.
func TestRollbackRules(t *testing.T) {
	for name, row := range map[string]struct {
		change    func(*Overwrites, *metapb.Volume)
		rollsBack bool
	}{
		"no exception":            {func(*Overwrites, *metapb.Volume) {}, true},
		"the silence is shorter":  {func(o *Overwrites, v *metapb.Volume) { o.silent.now[v.Overwrite.SnapshotId]-- }, false},
		"the client calls":        {func(o *Overwrites, v *metapb.Volume) { o.Loaders.Requested(v.Id) }, false},
		"the term is new":         {func(o *Overwrites, _ *metapb.Volume) { o.silent.timer.term++ }, false},
		"the cluster restores":    {func(_ *Overwrites, v *metapb.Volume) { v.Load.Target = "offsite" }, false},
		"that has failed forever": {func(_ *Overwrites, v *metapb.Volume) { v.Load.Target, v.Load.Permanent = "offsite", true }, true},
		"it is suspended":         {func(_ *Overwrites, v *metapb.Volume) { v.Load.Suspended = true }, false},
		"the content is gone":     {func(_ *Overwrites, v *metapb.Volume) { v.Overwrite.Discarded = true }, false},
		"it is another load":      {func(_ *Overwrites, v *metapb.Volume) { v.Overwrite.Running = false }, false},
	} {
		l, id := newIdleLeader(t), statetest.VolumeID(4)
		c := &metapb.OverwriteVolumeRequest{VolumeId: id.String(), SnapshotId: statetest.VolumeID(1000).String(), Load: &metapb.Load{Origin: "client"}}
		l.Commit(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: c}}}})
		o := &Overwrites{Env: l.Env}
		o.RollBack = func(context.Context, *metapb.Volume, string) error { return block.ErrIO }
		o.silent.beginRound(l.term, l.now)
		o.silent.now[c.SnapshotId] = loaderSilence
		row.change(o, o.View().Volume(id))
		if err := o.Round(t.Context(), l.term); errors.Is(err, block.ErrIO) != row.rollsBack {
			t.Errorf("%s: got %v, want a rollback: %t", name, err, row.rollsBack)
		}
	}
}
