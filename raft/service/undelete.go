package service

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// deleteRetention returns how long a volume that is deleted now can be undeleted.
func (s *Service) deleteRetention(v *metadata.View) time.Duration {
	if flag := s.config.DeleteRetention; flag != nil {
		return *flag
	}
	return time.Duration(v.Cluster().GetDeleteRetention())
}

// purgeTime returns until when a volume that is deleted now is kept, or 0 if it is not. A temporary
// clone is kept no longer than it has existed, because it fragments its source meanwhile.
func (s *Service) purgeTime(v *metadata.View, vol *metapb.Volume) int64 {
	now, period := s.config.Clock().UnixNano(), int64(s.deleteRetention(v))
	if period <= 0 {
		return 0
	}
	if space.Temporary(v, vol, now) {
		period = min(period, now-vol.GetCreatedAt())
	}
	return now + period
}

// proposeUndo serves a call that consists of an UndoCommand. The volume is nil after a purge.
func (s *Service) proposeUndo(ctx context.Context, c *metapb.UndoCommand) (*metapb.Volume, error) {
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Undo{Undo: c}})
	vol, _ := r.Value.(*metapb.Volume)
	return vol, err
}

// UndeleteVolume implements the API.
func (s *Service) UndeleteVolume(ctx context.Context, in *metapb.UndeleteVolumeRequest) (*metapb.Volume, error) {
	if err := checkNewName(s.machine.View(), in.GetName()); err != nil {
		return nil, err
	}
	return s.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Undelete{Undelete: in}})
}

// PurgeVolume implements the API.
func (s *Service) PurgeVolume(ctx context.Context, in *metapb.PurgeVolumeRequest) (*metapb.DeleteVolumeResponse, error) {
	_, err := s.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Purge{Purge: in}})
	return &metapb.DeleteVolumeResponse{}, err
}

// ReleaseSnapshot implements the API.
func (s *Service) ReleaseSnapshot(ctx context.Context, in *metapb.ReleaseSnapshotRequest) (*metapb.Volume, error) {
	return s.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: in}})
}
