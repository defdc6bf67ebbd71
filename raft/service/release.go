package service

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ReleaseSnapshot implements the API.
func (s *Service) ReleaseSnapshot(ctx context.Context, in *metapb.ReleaseSnapshotRequest) (*metapb.Volume, error) {
	if _, err := s.upgradedCluster(ctx, metadata.LevelSpace, "releasing a snapshot"); err != nil {
		return nil, err
	}
	return s.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: in}}}})
}
