package transfer

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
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
		since := contentID(base)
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

func TestOriginOfASnapshot(t *testing.T) {
	at := func(index uint64) *metapb.Position { return &metapb.Position{Index: index} }
	const own = "7bdc25d1-1" // of the volume "db"
	for name, c := range map[string]struct {
		volume *metapb.Volume
		want   succession.Origin
	}{
		"created for its claim": {&metapb.Volume{}, succession.Origin{Claimed: succession.Position{Index: 1}}},
		"given": {
			&metapb.Volume{ClaimState: &metapb.ClaimState{Given: at(4), Uid: "u"}}, succession.Origin{Claimed: succession.Position{Index: 4}, Given: true, Bound: true},
		},
		"given afterwards": {&metapb.Volume{ClaimState: &metapb.ClaimState{Given: at(6)}}, succession.Origin{}},
		"restored by hand, and waiting": {
			&metapb.Volume{Binding: metapb.Volume_AWAITS_CLAIM, Load: &metapb.Load{Origin: "backup u-1"}}, succession.Origin{RestoredFrom: "u-1"},
		},
		"imported, and waiting": {
			&metapb.Volume{Binding: metapb.Volume_AWAITS_CLAIM, Load: &metapb.Load{Origin: "backup of a file"}}, succession.Origin{RestoredFrom: "unknown"},
		},
		"restored in place, and then from its own backup": {
			&metapb.Volume{Restorations: []*metapb.Restoration{{Backup: "u-1", Finished: at(2)}, {Backup: own, Finished: at(3)}}},
			succession.Origin{OverwrittenFrom: "u-1", Claimed: succession.Position{Index: 1}},
		},
		"restored in place afterwards": {
			&metapb.Volume{Restorations: []*metapb.Restoration{{Backup: "u-1", Finished: at(6)}}}, succession.Origin{Claimed: succession.Position{Index: 1}},
		},
	} {
		c.volume.Id, c.volume.Created, c.volume.Claim = "db", at(1), &metapb.Claim{Namespace: "shop", Name: "orders"}
		c.want.CreatedAt = time.Unix(0, 0).UTC()
		if got := originOf(c.volume, succession.Position{Index: 5}); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}
