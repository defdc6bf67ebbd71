package adapt

import (
	"context"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// noReplicas is a leader that knows no replica on any disk.
type noReplicas struct{ replica.Registry }

func (noReplicas) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	return 9, false, nil
}

// The local state keeps the files of replicas and of a move's target. The leader decides on others.
func TestLocalStanding(t *testing.T) {
	state, id := metadata.New(), block.VolumeID{UUID: block.NewUUID()}
	apply := func(c *metapb.Command) {
		t.Helper()
		c.Level = metadata.Level
		testkit.Check(t, state.Apply(state.View().Index()+1, c).Err)
	}
	propose := func(c *metapb.FencedCommand) {
		t.Helper()
		c.Fence = &metapb.Fence{VolumeId: id.String(), Generation: 1, Version: state.View().Volume(id).GetVersion()}
		apply(&metapb.Command{Kind: &metapb.Command_Fenced{Fenced: c}})
	}
	apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
	}}})
	replica, target, other := block.DiskID{UUID: block.NewUUID()}, block.DiskID{UUID: block.NewUUID()}, block.DiskID{UUID: block.NewUUID()}
	put := &metapb.PutNode{Node: &metapb.Node{Name: "n1", Rack: "r1", Process: "p", FeatureLevel: metadata.Level}}
	for _, d := range []block.DiskID{replica, target, other} {
		put.Disks = append(put.Disks, &metapb.Disk{Id: d.String(), Capacity: 1 << 40, Available: 1 << 40, State: metapb.Disk_ONLINE})
	}
	apply(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: put}})
	apply(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id.String(), Name: "v", Size: 1 << 20, Policy: new(metapb.Policy).WithDefaults(state.View().Cluster()),
	}}})
	apply(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: id.String(), Node: "n1", Process: "p"}}})
	propose(&metapb.FencedCommand{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}})
	u := block.NewUUID()
	propose(&metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{
		ExtentGroups: []*metapb.ExtentGroup{{Disks: []string{replica.String()}}},
		Replicas: []*metapb.Replica{{
			DiskId: replica.String(), State: metapb.Replica_IN, AdmittedGeneration: 1,
			Incarnation: IncarnationTo(block.Incarnation{Boot: u, Process: u, Instance: u}),
		}},
	}}})
	apply(&metapb.Command{Kind: &metapb.Command_PlanMoves{PlanMoves: &metapb.PlanMoves{Moves: []*metapb.VolumeMove{{
		VolumeId: id.String(), Move: &metapb.Move{FromDisk: replica.String(), ToDisk: target.String(), ExtentGroups: []uint32{0}, Reason: metapb.Move_BALANCE},
	}}}}})

	r := LocalRegistry{Registry: noReplicas{}, View: state.View}
	for name, c := range map[string]struct {
		volume block.VolumeID
		disk   block.DiskID
		kept   bool
	}{
		"a member":          {id, replica, true},
		"a move's target":   {id, target, true},
		"another disk":      {id, other, false},
		"an unknown volume": {block.VolumeID{UUID: block.NewUUID()}, replica, false},
	} {
		if g, kept, err := r.Standing(t.Context(), c.volume, c.disk); err != nil || kept != c.kept || !kept && g != 9 {
			t.Errorf("%s: generation %d, member %t, %v", name, g, kept, err)
		}
	}
}
