package transfer

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// unchangingVolume is a metadata service whose only volume stays as it is.
type unchangingVolume struct {
	metapb.MetadataClient
	volume *metapb.Volume
}

func (s unchangingVolume) GetVolume(ctx context.Context, _ *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Volume: s.volume}, ctx.Err()
}

func TestWaitForARestoreInPlaceGivesItsCauseOnce(t *testing.T) {
	for permanent, want := range map[bool]string{false: "try again: why", true: "revert the volume to snapshot kept: why"} {
		synctest.Test(t, func(t *testing.T) {
			v := &metapb.Volume{
				Overwrite: &metapb.Overwrite{SnapshotId: "kept", Running: true},
				Load:      &metapb.Load{Failure: "why", Permanent: permanent},
			}
			var notices []string
			c := Cluster{API: unchangingVolume{volume: v}, Notice: func(text string) { notices = append(notices, text) }}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := c.awaitOverwrite(ctx, v, func(backup.Progress) error { return nil })
			if err == nil || len(notices) != 1 || !strings.HasSuffix(notices[0], want) {
				t.Errorf("%v after %q, want %q", err, notices, want)
			}
		})
	}
}
