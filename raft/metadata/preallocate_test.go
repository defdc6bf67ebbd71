package metadata_test

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestPreallocationNeedsLevel11(t *testing.T) {
	s, id := statetest.New(t, metadata.LevelReplacement), statetest.VolumeID(1)
	s.AddNode("n1", statetest.Disk(1))
	policy := (&metapb.Policy{Preallocate: new(true)}).WithDefaults(s.View().Cluster())
	for _, c := range []*metapb.Command{
		{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: id.String(), Name: "db", Size: 1 << 30, Policy: policy}}},
		{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: id.String(), Changes: &metapb.Policy{Preallocate: new(false)}}}},
	} {
		c.Level = metadata.LevelHealth
		if err := s.View().Try(c).Err; !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("at level 10, %v: %v", c, err)
		}
		s.Commit(c)
		if s.View().AtLevel10().Volume(id).Policy.Preallocate != nil || s.View().Volume(id).Policy.Preallocate == nil {
			t.Error("only the state at level 10 must lack the field")
		}
	}
}
