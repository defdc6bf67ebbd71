package metadata

import (
	"bytes"
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A server of level 9 would halt at any of these commands, even for the value "none".
func TestLocalityNeedsLevel10(t *testing.T) {
	policy := &metapb.Policy{Locality: metapb.Policy_NO_LOCALITY}
	moves := []*metapb.VolumeMove{{}, {Move: &metapb.Move{Reason: metapb.Move_LOCALITY}}}
	for _, c := range []*metapb.Command{
		{Level: 9, Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Policy: policy}}},
		{Level: 9, Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{Changes: policy}}},
		{Level: 9, Kind: &metapb.Command_PlanMoves{PlanMoves: &metapb.PlanMoves{Moves: moves}}},
	} {
		if err := checkLevel(c); !errors.Is(err, block.ErrUnavailable) || needs(c).level != 10 {
			t.Errorf("%v: %v", c, err)
		}
	}
}

// A CLI of level 9 decodes the metadata backup that it receives.
func TestLevel9BackupHasNoLocality(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	changes := &metapb.Policy{Locality: metapb.Policy_CONSUMER}
	l.must(&metapb.Command{Level: Level, Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: id("v2"), Changes: changes}}})
	var old bytes.Buffer
	testkit.Check(t, Encode(&old, l.View().AtLevel9()))
	if p := testkit.Must(Decode(&old)).Volume(volumeID(id("v2"))).GetPolicy(); p == nil || p.Locality != 0 {
		t.Errorf("the backup has the policy %v", p)
	}
	if p := l.View().Volume(volumeID(id("v2"))).GetPolicy(); p.GetLocality() != metapb.Policy_CONSUMER {
		t.Errorf("the export changed the state's policy to %v", p)
	}
}
