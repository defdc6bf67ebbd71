package transfer

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// oneSnapshot is a metadata service that knows one snapshot, and finds no changes.
type oneSnapshot struct {
	metapb.MetadataClient
	snapshot *metapb.Volume
}

func (s oneSnapshot) GetVolume(_ context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	if in.GetVolume().GetId() != s.snapshot.GetId() {
		return nil, block.ErrNotFound
	}
	return &metapb.GetVolumeResponse{Volume: s.snapshot}, nil
}

func (oneSnapshot) DiffSnapshots(context.Context, *metapb.DiffSnapshotsRequest, ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error) {
	return &metapb.DiffSnapshotsResponse{}, nil
}

// An accepted loss may change a snapshot's content, and raises its cache epoch.
func TestSnapshotInAnotherCacheEpochIsNoBase(t *testing.T) {
	base := &metapb.Volume{Id: "base", Snapshot: true, CacheEpoch: 1}
	s := source{&device{cluster: Cluster{API: oneSnapshot{snapshot: base}}, volume: &metapb.Volume{Snapshot: true}}}
	for range 2 {
		since := (&device{volume: base}).contentID()
		for _, want := range []error{nil, block.ErrNotFound} {
			if want != nil {
				base.CacheEpoch++
			}
			ok, err := s.Comparable(t.Context(), since)
			testkit.Check(t, err)
			_, err = differ{s, since}.DiffSnapshots(t.Context(), &metapb.DiffSnapshotsRequest{})
			if ok != (want == nil) || !errors.Is(err, want) {
				t.Errorf("%s in epoch %d: comparable %t, and a page of changes yields %v", since, base.CacheEpoch, ok, err)
			}
		}
	}
}
