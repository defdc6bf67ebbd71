package service

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// AssignVolume implements the API.
func (s *Service) AssignVolume(ctx context.Context, in *metapb.AssignVolumeRequest) (*metapb.Volume, error) {
	return s.changeClaim(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Assign{Assign: in}})
}

// RecordClaim implements the API.
func (s *Service) RecordClaim(ctx context.Context, in *metapb.RecordClaimRequest) (*metapb.Volume, error) {
	return s.changeClaim(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: in}})
}

func (s *Service) changeClaim(ctx context.Context, c *metapb.UndoCommand) (*metapb.Volume, error) {
	if _, err := s.upgradedCluster(ctx, metadata.LevelSpace, "changing a volume's claim"); err != nil {
		return nil, err
	}
	return s.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_Undo{Undo: c}})
}

// RebindVolume implements the API.
func (s *Service) RebindVolume(ctx context.Context, in *metapb.RebindVolumeRequest) (*metapb.Volume, error) {
	v, err := s.cluster(ctx)
	switch {
	case err != nil:
		return nil, err
	case v.Level() < metadata.LevelReplacement:
		return nil, fmt.Errorf("%w: a cluster at feature level %d has no undeleted volumes", block.ErrNotFound, v.Level())
	case v.Level() < metadata.LevelSpace && in.GetSource() != nil:
		// Older voters cannot read the source. A trial at the higher level still refuses a wrong one.
		trial := &metapb.Command{Level: metadata.LevelSpace, Kind: rebindCommand(in).Kind}
		if err := v.Try(trial).Err; err != nil {
			return nil, err
		}
		in = proto.CloneOf(in)
		in.Source = nil
	}
	return s.proposeVolume(ctx, rebindCommand(in))
}

func rebindCommand(in *metapb.RebindVolumeRequest) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: in}}}}
}

// checkNewName refuses to name a volume like a claim, because commands take both.
func checkNewName(v *metadata.View, name string) error {
	if len(v.Claimants(name)) == 0 || v.VolumeByName(name) != nil {
		return nil
	}
	return fmt.Errorf("%w: %s is a claim, so no volume can have that name: restore into the claim's volume with --in-place, "+
		"or choose another name, and give the volume to the claim with `gabion volume assign`", block.ErrInvalid, text.Quote(name))
}
