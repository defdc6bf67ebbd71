package transfer

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// endlessClones is a metadata service whose snapshots never become ready.
type endlessClones struct{ metapb.MetadataClient }

func (endlessClones) CutVolume(ctx context.Context, _ *metapb.CutVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (endlessClones) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return nil, block.ErrNotFound
}

func TestWaitForASnapshotFollowsItsSize(t *testing.T) {
	for size, want := range map[int64]time.Duration{1 << 30: 15 * time.Minute, 200 << 30: 65 * time.Minute, 2000 << 30: 515 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			_, err := Cluster{API: endlessClones{}}.snapshot(t.Context(), &metapb.Volume{Size: size}, "s", "")
			if got := time.Since(began) - quietSnapshotTimeout; got != want || !errors.Is(err, block.ErrUnavailable) {
				t.Errorf("%d GiB: %v after %v, want %v", size>>30, err, got, want)
			}
		})
	}
}
