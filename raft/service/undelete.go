package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// deleteRetention returns how long a volume that is deleted now can be undeleted. The server's
// flag, which may be nil, overrides the cluster's setting.
func (c *Config) deleteRetention(v *metadata.View) time.Duration {
	if c.DeleteRetention != nil {
		return *c.DeleteRetention
	}
	return time.Duration(v.Cluster().GetDeleteRetention())
}

// purgeTime returns until when a volume that is deleted now is kept, or 0 if it is not. A temporary
// clone is kept no longer than it has existed, because it fragments its source meanwhile.
func (s *volumeAPI) purgeTime(v *metadata.View, vol *metapb.Volume) int64 {
	now, period := s.clock().UnixNano(), int64(s.config.deleteRetention(v))
	if period <= 0 {
		return 0
	}
	if space.Temporary(v, vol, now) {
		period = min(period, now-vol.GetCreatedAt())
	}
	return now + period
}

// UndeleteVolume implements the API.
func (s *volumeAPI) UndeleteVolume(ctx context.Context, in *metapb.UndeleteVolumeRequest) (*metapb.Volume, error) {
	if err := checkNewName(s.store.view(), in.GetName()); err != nil {
		return nil, err
	}
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Undelete{Undelete: in}})
}

// PurgeVolume implements the API.
func (s *volumeAPI) PurgeVolume(ctx context.Context, in *metapb.PurgeVolumeRequest) (*metapb.DeleteVolumeResponse, error) {
	_, err := s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Purge{Purge: in}})
	return &metapb.DeleteVolumeResponse{}, err
}

// AssignVolume implements the API.
func (s *volumeAPI) AssignVolume(ctx context.Context, in *metapb.AssignVolumeRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Assign{Assign: in}})
}

// RecordClaim implements the API.
func (s *volumeAPI) RecordClaim(ctx context.Context, in *metapb.RecordClaimRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: in}})
}

// RebindVolume implements the API.
func (s *volumeAPI) RebindVolume(ctx context.Context, in *metapb.RebindVolumeRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: in}})
}

// checkNewName refuses to name a volume like a claim, because commands take both.
func checkNewName(v *metadata.View, name string) error {
	if len(v.Claimants(name)) == 0 || v.VolumeByName(name) != nil {
		return nil
	}
	return fmt.Errorf("%w: %s is a claim, so no volume can have that name: restore into the claim's volume with --in-place, "+
		"or choose another name, and give the volume to the claim with `gabion volume assign`", block.ErrInvalid, text.Quote(name))
}
