package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// OverwriteVolume implements the API.
func (s *Service) OverwriteVolume(ctx context.Context, in *metapb.OverwriteVolumeRequest) (*metapb.Volume, error) {
	return s.proposeUndo(ctx, "a restore in place", &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: in}})
}

// stopOverwrite fences and detaches the loaders of a volume's restore in place. If the snapshot is
// not ready, it deletes that instead, which ends the restore.
func (s *Service) stopOverwrite(ctx context.Context, vol *metapb.Volume, reason string) error {
	id, kept := query.ID(vol.GetId()), vol.GetOverwrite().GetSnapshotId()
	stop := &metapb.UpdateLoadRequest{VolumeId: vol.GetId(), Step: metapb.UpdateLoadRequest_STOP, SnapshotId: kept, Failure: reason}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: stop}}); err != nil {
		return err
	}
	v := s.machine.View()
	if !sameOverwrite(vol, v.Volume(id)) { // the attachments may be a user's
		return nil
	}
	if snapshot := v.Volume(query.ID(kept)); snapshot.GetSource().GetPending() {
		_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: kept, Version: snapshot.GetVersion()}}})
		return err
	}
	return s.detach(ctx, id, vol.GetName(), v.Attachments(id))
}

// sameOverwrite reports whether a volume's restore in place is still running in a later state.
func sameOverwrite(earlier, now *metapb.Volume) bool {
	return now.GetOverwrite().GetRunning() && now.GetOverwrite().GetSnapshotId() == earlier.GetOverwrite().GetSnapshotId()
}

// rollBack ends a restore in place with the volume's old content. It does not stop a restore that
// can still resume, unless the revert can follow.
func (s *Service) rollBack(ctx context.Context, vol *metapb.Volume, reason string) error {
	v, id := s.machine.View(), query.ID(vol.GetId())
	if !sameOverwrite(vol, v.Volume(id)) {
		return nil
	}
	if !vol.GetLoad().GetPermanent() {
		if _, err := s.admitRevert(ctx, v, query.ID(vol.GetOverwrite().GetSnapshotId()), vol.GetWantedSize(), true); err != nil {
			return fmt.Errorf("the restore of volume %q was not rolled back: %w", vol.GetName(), err)
		}
	}
	err := s.stopOverwrite(ctx, vol, reason)
	if now := s.machine.View().Volume(id); err == nil && sameOverwrite(vol, now) {
		_, err = s.RevertVolume(ctx, &metapb.RevertVolumeRequest{VolumeId: now.GetId(), SnapshotId: now.GetOverwrite().GetSnapshotId(), Version: now.GetVersion()})
	}
	return err
}
