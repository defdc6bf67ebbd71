package storagenode

import (
	"context"
	"maps"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// H77: a volume whose deletion event was missed appears in no list, but must still be released.
func TestFollowerMissedADeletion(t *testing.T) {
	live, gone, unheard := block.VolumeID{UUID: block.NewUUID()}, block.VolumeID{UUID: block.NewUUID()}, block.VolumeID{UUID: block.NewUUID()}
	cl := volumeStates{
		live: live,
		fate: map[string]metapb.LookupVolumeResponse_State{
			gone.String(): metapb.LookupVolumeResponse_TOMBSTONE, unheard.String(): metapb.LookupVolumeResponse_UNKNOWN,
		},
	}
	changed, deleted := map[block.VolumeID]bool{}, map[block.VolumeID]bool{}
	f := follower{
		client:  cl,
		changed: func(id block.VolumeID) { changed[id] = true },
		deleted: func(id block.VolumeID) { deleted[id] = true },
		tracked: func() []block.VolumeID { return []block.VolumeID{live, gone, gone, unheard} },
	}
	if _, err := f.rescan(t.Context()); err != nil {
		t.Fatal(err)
	}
	if len(changed) != 2 || !changed[live] || !changed[gone] || !slices.Equal(slices.Collect(maps.Keys(deleted)), []block.VolumeID{gone}) {
		t.Errorf("changed %v, deleted %v", changed, deleted)
	}
}

// When a disk leaves or returns, this node's volumes on it are rechecked, even closed ones.
func TestFollowerTellsOfDisks(t *testing.T) {
	id := block.VolumeID{UUID: block.NewUUID()}
	var changed []block.VolumeID
	f := follower{
		changed: func(id block.VolumeID) { changed = append(changed, id) },
		granted: func(disk string) []block.VolumeID {
			if disk != "d" {
				return nil
			}
			return []block.VolumeID{id}
		},
	}
	for _, e := range []*metapb.Event{
		{Type: "DiskDrained", DiskId: "other"}, {Type: "DiskFull", DiskId: "d"}, {Type: "MemberLeft", DiskId: "d", VolumeId: "none"}, {Type: "NodeRegistered"},
		{Type: "DiskDrained", DiskId: "d"},
	} {
		if err := f.event(e); err != nil {
			t.Fatal(err)
		}
		if want := e.Type == "DiskDrained" && e.DiskId == "d"; want != (len(changed) == 1) {
			t.Errorf("after %v: %v", e, changed)
		}
	}
}

// volumeStates is a metadata service with one live volume.
type volumeStates struct {
	metapb.MetadataClient
	live block.VolumeID
	fate map[string]metapb.LookupVolumeResponse_State
}

func (volumeStates) GetStatus(context.Context, *metapb.GetStatusRequest, ...grpc.CallOption) (*metapb.GetStatusResponse, error) {
	return &metapb.GetStatusResponse{}, nil
}

func (v volumeStates) ListVolumes(context.Context, *metapb.ListVolumesRequest, ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{{Id: v.live.String()}}}, nil
}

func (v volumeStates) LookupVolume(_ context.Context, r *metapb.LookupVolumeRequest, _ ...grpc.CallOption) (*metapb.LookupVolumeResponse, error) {
	return &metapb.LookupVolumeResponse{State: v.fate[r.GetVolumeId()]}, nil
}
