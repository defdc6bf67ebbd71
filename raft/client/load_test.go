package client

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// creator is a leader at a feature level that may ignore loads.
type creator struct {
	metapb.MetadataClient
	level            uint32
	ignores, created bool
}

func (c *creator) GetStatus(context.Context, *metapb.GetStatusRequest, ...grpc.CallOption) (*metapb.GetStatusResponse, error) {
	return &metapb.GetStatusResponse{FeatureLevel: c.level}, nil
}

func (c *creator) CreateVolume(_ context.Context, in *metapb.CreateVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	if c.created = true; c.ignores {
		return &metapb.Volume{}, nil
	}
	return &metapb.Volume{Load: in.GetLoad()}, nil
}

func TestLoadNeverReachesAnOlderLeader(t *testing.T) {
	load := &metapb.Load{Origin: "backup a"}
	for name, c := range map[string]struct {
		leader  *creator
		load    *metapb.Load
		created bool
		err     error
	}{
		"no load":       {&creator{level: metadata.LevelBackups - 1, ignores: true}, nil, true, nil},
		"older leader":  {&creator{level: metadata.LevelBackups - 1, ignores: true}, load, false, block.ErrUnavailable},
		"load":          {&creator{level: metadata.LevelBackups}, load, true, nil},
		"standby":       {&creator{level: metadata.LevelBackups}, &metapb.Load{Standby: &metapb.Standby{}}, false, block.ErrUnavailable},
		"field ignored": {&creator{level: metadata.LevelBackups, ignores: true}, load, true, block.ErrUnsupported},
	} {
		_, err := Client{MetadataClient: c.leader}.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Load: c.load})
		if !errors.Is(err, c.err) || c.leader.created != c.created {
			t.Errorf("%s: got %v and created %t, want %v and %t", name, err, c.leader.created, c.err, c.created)
		}
	}
}
