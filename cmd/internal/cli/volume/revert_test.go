package volume

import (
	"context"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// slowCheck is a cluster that checks a snapshot for many calls, while a move changes the volume.
type slowCheck struct {
	metapb.MetadataClient
	version uint64
}

func (s *slowCheck) RevertVolume(_ context.Context, in *metapb.RevertVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	if in.GetVersion() != s.version {
		return nil, block.ErrStale
	}
	if s.version++; s.version > 2*revertAttempts {
		return &metapb.Volume{}, nil
	}
	return nil, metapb.FromStatus(metapb.ToStatus(metapb.WithDetail(block.ErrUnavailable, detail.Checking, "snapshot")))
}

func (s *slowCheck) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Volume: &metapb.Volume{Version: s.version}}, nil
}

func TestRevertWaitsForALongCheck(t *testing.T) {
	a, c := new(app.App), &client.Client{MetadataClient: &slowCheck{version: 1}}
	a.Err, a.Timeout = io.Discard, time.Nanosecond
	_, err := revertWithRetries(t.Context(), a, c, &metapb.RevertVolumeRequest{Version: 1}, &metapb.Volume{})
	testkit.Check(t, err)
}
