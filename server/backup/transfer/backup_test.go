package transfer

import (
	"context"
	"errors"
	"iter"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// outage is a metadata service that attaches nothing, and a source that cannot be read.
type outage struct {
	metapb.MetadataClient
	backup.Source
}

func (outage) Attach(context.Context, *metapb.AttachRequest, ...grpc.CallOption) (*metapb.AttachResponse, error) {
	return nil, block.ErrUnavailable
}

func (outage) Changes(context.Context, string, int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) { yield(backup.Change{}, block.ErrUnavailable) }
}

func TestSkippedBackupKeepsItsSnapshot(t *testing.T) {
	repo, err := backup.OpenOrCreate(t.Context(), backup.Target{URL: t.TempDir(), Init: true})
	testkit.Check(t, err)
	about := backup.Snapshot{VolumeID: "volume", SnapshotID: "begun", Size: 4096}
	if _, err := repo.Create(t.Context(), about, outage{}, backup.CreateOptions{}); !errors.Is(err, block.ErrUnavailable) {
		t.Fatalf("the interrupted backup gave %v", err)
	}
	s := series{Cluster: Cluster{API: outage{}}, repo: repo, of: &metapb.Volume{Id: "volume"}}
	deletable, err := s.resume(t.Context(), []*metapb.Volume{{Id: "begun"}, {Id: "base"}})
	if err != nil || len(deletable) != 1 || deletable[0].GetId() != "base" {
		t.Errorf("got error %v, and would delete the snapshots %v", err, deletable)
	}
}

// refusingRelease is a metadata service that answers ReleaseSnapshot with an error.
type refusingRelease struct {
	metapb.MetadataClient
	err error
}

func (r refusingRelease) ReleaseSnapshot(context.Context, *metapb.ReleaseSnapshotRequest, ...grpc.CallOption) (*metapb.Volume, error) {
	return nil, r.err
}

func TestReleaseIsQuietAboutADeletedSnapshot(t *testing.T) {
	for err, want := range map[error]bool{nil: false, block.ErrNotFound: false, block.ErrUnavailable: true} {
		noticed := false
		Cluster{API: refusingRelease{err: err}, Notice: func(string) { noticed = true }}.release(t.Context(), &metapb.Volume{})
		if noticed != want {
			t.Errorf("%v: noticed %t", err, noticed)
		}
	}
}
