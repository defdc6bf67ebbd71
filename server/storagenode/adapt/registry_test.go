package adapt

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// leaderSays answers the calls of a replica collector.
type leaderSays struct {
	metapb.MetadataClient
	lookup *metapb.LookupVolumeResponse
	layout *metapb.VolumeMap
	err    error
}

func (l leaderSays) LookupVolume(context.Context, *metapb.LookupVolumeRequest, ...grpc.CallOption) (*metapb.LookupVolumeResponse, error) {
	return l.lookup, l.err
}

func (l leaderSays) ReadMap(context.Context, *metapb.ReadMapRequest, ...grpc.CallOption) (*metapb.VolumeMap, error) {
	return l.layout, l.err
}

func TestRegistryTrustsOnlyItsClustersTombstones(t *testing.T) {
	ours, other := block.ClusterID{UUID: block.UUID{1}}, block.ClusterID{UUID: block.UUID{2}}
	says := func(cluster block.ClusterID, state metapb.LookupVolumeResponse_State) leaderSays {
		return leaderSays{lookup: &metapb.LookupVolumeResponse{ClusterId: cluster.String(), State: state}}
	}
	for name, c := range map[string]struct {
		leader leaderSays
		want   replica.Fate
		err    error
	}{
		"deleted":         {says(ours, metapb.LookupVolumeResponse_TOMBSTONE), replica.Tombstone, nil},
		"live":            {says(ours, metapb.LookupVolumeResponse_LIVE), replica.Live, nil},
		"unknown":         {says(ours, 0), replica.Unknown, nil},
		"a future state":  {says(ours, 99), replica.Unknown, nil},
		"another cluster": {says(other, metapb.LookupVolumeResponse_TOMBSTONE), replica.Unknown, block.ErrPrecondition},
		"the call fails":  {leaderSays{err: block.ErrNotFound}, replica.Unknown, block.ErrNotFound},
	} {
		registry := LocalRegistry{Metadata{API: c.leader}, metadata.New().View}
		if got, err := registry.Fate(t.Context(), ours, block.VolumeID{}); got != c.want || !errors.Is(err, c.err) {
			t.Errorf("%s: got %d, %v", name, got, err)
		}
	}
}

func TestRegistryKnowsTheMembers(t *testing.T) {
	disk := block.DiskID{UUID: block.UUID{1}}
	for name, c := range map[string]struct {
		leader     leaderSays
		hasReplica bool
	}{
		"a member":        {leaderSays{layout: &metapb.VolumeMap{Replicas: []*metapb.Replica{{DiskId: disk.String()}}}}, true},
		"no member":       {leaderSays{layout: &metapb.VolumeMap{Replicas: []*metapb.Replica{{DiskId: "other"}}}}, false},
		"a closed volume": {leaderSays{layout: &metapb.VolumeMap{Volume: &metapb.Volume{Recovery: &metapb.VolumeRecovery{}}}}, true},
		"the call fails":  {leaderSays{err: block.ErrUnavailable}, false},
	} {
		registry := LocalRegistry{Metadata{API: c.leader}, metadata.New().View}
		if _, got, err := registry.Standing(t.Context(), block.VolumeID{}, disk); got != c.hasReplica || !errors.Is(err, c.leader.err) {
			t.Errorf("%s: got %t, %v", name, got, err)
		}
	}
}

// The leader does not answer, so only what keeps files can succeed.
func TestRegistryUsesTheLocalStateOnlyToKeepFiles(t *testing.T) {
	cluster, id := block.ClusterID{UUID: block.UUID{1}}, block.VolumeID{UUID: block.UUID{2}}
	rep, target, stranger := block.DiskID{UUID: block.UUID{3}}, block.DiskID{UUID: block.UUID{4}}, block.DiskID{UUID: block.UUID{5}}
	state, process := metadata.New(), block.NewUUID().String()
	commit := func(c *metapb.Command) {
		if c.Level = metadata.Level; c.GetFenced() != nil {
			c.GetFenced().Fence = &metapb.Fence{VolumeId: id.String(), Generation: 1, Version: state.View().Volume(id).GetVersion()}
		}
		testkit.Check(t, state.Apply(state.View().Index()+1, c).Err)
	}
	settings := &metapb.InitCluster{ClusterId: cluster.String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1}
	server := &metapb.PutNode{Node: &metapb.Node{Name: "n1", Rack: "r1", Process: process, FeatureLevel: metadata.Level}}
	for _, d := range []block.DiskID{rep, target} {
		incarnation := &metapb.Incarnation{Boot: process, Process: process, Instance: process}
		server.Disks = append(server.Disks, &metapb.Disk{Id: d.String(), Capacity: 1 << 40, Available: 1 << 40, State: metapb.Disk_ONLINE, Incarnation: incarnation})
	}
	groups := &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Disks: []string{rep.String()}}}}
	move := &metapb.Move{FromDisk: rep.String(), ToDisk: target.String(), ExtentGroups: []uint32{0}, Reason: metapb.Move_POLICY}
	for _, c := range []*metapb.Command{
		{Kind: &metapb.Command_InitCluster{InitCluster: settings}},
		{Kind: &metapb.Command_PutNode{PutNode: server}},
		{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: id.String(), Name: "v", Size: 1 << 20, Policy: new(metapb.Policy).WithDefaults(settings)}}},
		{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: id.String(), Node: "n1", Process: process}}},
		{Kind: &metapb.Command_Fenced{Fenced: &metapb.FencedCommand{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}}}},
		{Kind: &metapb.Command_Fenced{Fenced: &metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: groups}}}},
		{Kind: &metapb.Command_PlanMoves{PlanMoves: &metapb.PlanMoves{Moves: []*metapb.VolumeMove{{VolumeId: id.String(), Move: move}}}}},
	} {
		commit(c)
	}
	registry := LocalRegistry{Metadata{API: leaderSays{err: block.ErrUnavailable}}, state.View}
	for _, c := range []struct {
		cluster block.ClusterID
		volume  block.VolumeID
		want    replica.Fate
	}{{cluster, id, replica.Live}, {cluster, block.VolumeID{}, replica.Unknown}, {block.ClusterID{}, id, replica.Unknown}} {
		if got, err := registry.Fate(t.Context(), c.cluster, c.volume); got != c.want || (err == nil) != (got == replica.Live) {
			t.Errorf("%+v: got %d, %v", c, got, err)
		}
	}
	for disk, want := range map[block.DiskID]bool{rep: true, target: true, stranger: false} {
		if _, got, err := registry.Standing(t.Context(), id, disk); got != want || (err == nil) != want {
			t.Errorf("disk %s: got %t, %v", disk, got, err)
		}
	}
}

// GetVolume knows the volume as a deleted one, which could still be undeleted.
func (l leaderSays) GetVolume(_ context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	if !in.GetOrDeleted() {
		return nil, block.ErrNotFound
	}
	return &metapb.GetVolumeResponse{Volume: l.layout.GetVolume()}, l.err
}

func TestRegistryAsksTheLeaderAboutReverts(t *testing.T) {
	reverted := &metapb.VolumeMap{Volume: &metapb.Volume{Revert: &metapb.Revert{Generation: 5}}}
	for name, c := range map[string]struct {
		registry replica.Registry
		want     block.Generation
		err      error
	}{
		"reverted":       {Metadata{API: leaderSays{layout: reverted}}, 5, nil},
		"never reverted": {Metadata{API: leaderSays{}}, 0, nil},
		"the call fails": {Metadata{API: leaderSays{err: block.ErrUnavailable}}, 0, block.ErrUnavailable},
	} {
		registry := LocalRegistry{Registry: c.registry} // without a view to consult
		if got, err := registry.RevertedIn(t.Context(), block.VolumeID{}); got != c.want || !errors.Is(err, c.err) {
			t.Errorf("%s: got %d, %v", name, got, err)
		}
	}
}
