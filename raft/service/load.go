package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// restoreAPI replaces a volume's content: by a restore, an import or a revert.
type restoreAPI struct {
	*env
	attachments *attachmentAPI
	snapshots   *snapshotAPI
	events      *eventAPI
}

// UpdateLoad implements the API. The steps that need a primary wait for it.
func (s *restoreAPI) UpdateLoad(ctx context.Context, in *metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	step := in.GetStep()
	if o := vol.GetOverwrite(); o.GetRunning() {
		s.leader.Overwrites.Loaders.Requested(vol.GetId())
		if step == metapb.UpdateLoadRequest_BEGIN && !o.GetDiscarded() {
			if _, err := s.snapshots.AwaitSnapshot(ctx, o.GetSnapshotId()); err != nil {
				return nil, err
			}
		}
	}
	if promotes := step == metapb.UpdateLoadRequest_STOP || step == metapb.UpdateLoadRequest_PROMOTE; promotes && vol.RevertsTo() != "" {
		snapshot := query.ID(vol.RevertsTo())
		if _, err := s.admitRevert(ctx, v, snapshot, v.Volume(snapshot).GetSize(), false); err != nil {
			return nil, fmt.Errorf("standby %q was not promoted: %w", vol.GetName(), err)
		}
	}
	if vol, err = s.store.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: in}}); err != nil {
		return nil, err
	}
	switch r := vol.GetRevert(); {
	case step == metapb.UpdateLoadRequest_ROUND && vol.Loading():
		return s.confirmer.awaitSize(ctx, vol, vol.GetWantedSize())
	case step == metapb.UpdateLoadRequest_SNAPSHOT && vol.Loading():
		_, err = s.snapshots.AwaitSnapshot(ctx, in.GetSnapshotId())
	case step == metapb.UpdateLoadRequest_PROMOTE && r.GetPending():
		s.leader.Checks.Forget(query.ID(r.GetSnapshotId()))
		return s.awaitRevert(ctx, id, query.ID(r.GetSnapshotId()), r.GetFromVersion())
	}
	return vol, err
}

// ReportRestore implements the API.
func (s *restoreAPI) ReportRestore(ctx context.Context, in *metapb.ReportRestoreRequest) (*metapb.ReportRestoreResponse, error) {
	return &metapb.ReportRestoreResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_ReportRestore{ReportRestore: in}})
}
