package service

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// RevertVolume implements the API. It commits the revert, then waits for the snapshot's primary to
// complete it.
func (s *Service) RevertVolume(ctx context.Context, in *metapb.RevertVolumeRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if _, _, err := query.Volume(v, &metapb.VolumeRef{Id: vol.GetId()}); err != nil && !vol.GetOverwrite().GetRunning() {
		return nil, err // it is deleted
	}
	snapshot, err := metapb.ParseVolumeID("snapshot id", in.GetSnapshotId())
	if err != nil {
		return nil, err
	}
	if vol.GetVersion() == in.GetVersion() { // otherwise the request is repeated or stale
		if err := s.mayClone(ctx, v, snapshot, vol.GetWantedSize()); err != nil {
			return nil, fmt.Errorf("volume %q was not reverted: %w", vol.GetName(), err)
		}
		if vol.GetOverwrite().GetRunning() && vol.GetOverwrite().GetSnapshotId() == snapshot.String() {
			err := s.stopOverwrite(ctx, vol, "an operator reverted the volume")
			// Deleting a pending snapshot ends the restore before it has written anything.
			if v = s.machine.View(); err != nil || v.Volume(snapshot) == nil && !sameOverwrite(vol, v.Volume(id)) {
				return v.Volume(id), err
			}
		}
	}
	c := &metapb.RevertVolume{VolumeId: id.String(), SnapshotId: snapshot.String(), Version: in.GetVersion()}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_RevertVolume{RevertVolume: c}}); err != nil {
		return nil, err
	}
	return s.awaitRevert(ctx, id, snapshot, in.GetVersion())
}

// mayClone refuses a snapshot that cannot be cloned now. A revert cannot be undone, so it must not
// trade a volume's data for a snapshot that may never return.
func (s *Service) mayClone(ctx context.Context, v *metadata.View, snapshot block.VolumeID, size int64) error {
	var usable []string
	for _, m := range v.Copies(snapshot) {
		d := query.Disk(v, m.GetDiskId())
		if m.GetState() == metapb.Member_IN && s.nodes.Usable(v, d) && s.prober.Answers(ctx, v, d.GetNode()) {
			usable = append(usable, d.GetId())
		}
	}
	for run := range v.Runs(snapshot) {
		if !slices.ContainsFunc(run.GetDisks(), func(id string) bool { return slices.Contains(usable, id) }) {
			return fmt.Errorf("%w: a part of snapshot %q has no reachable in-sync replica: start the servers of disks %s",
				block.ErrPrecondition, v.Volume(snapshot).GetName(), strings.Join(run.GetDisks(), ", "))
		}
	}
	return query.CheckSourceDisks(v, snapshot, size)
}

// awaitRevert waits for the revert that was requested at a version, replacing the snapshot's
// primary if it is unreachable.
func (s *Service) awaitRevert(ctx context.Context, id, snapshot block.VolumeID, version uint64) (*metapb.Volume, error) {
	wait, cancel := s.beforeDeadline(ctx)
	defer cancel()
	v, waitErr := s.awaitPrimary(wait, snapshot, func(v *metadata.View) bool {
		r := v.Volume(id).GetRevert()
		return !r.GetPending() || r.GetFromVersion() != version
	})
	vol, _, err := query.VolumeByID(v, id.String())
	switch r := vol.GetRevert(); {
	case err != nil:
		return nil, err
	case r.GetFromVersion() != version:
		return nil, fmt.Errorf("%w: another request has since reverted volume %q to snapshot %q", block.ErrStale, vol.GetName(), r.GetSnapshotName())
	case r.GetPending():
		return nil, s.unconfirmed(v, snapshot, fmt.Sprintf("volume %q is being reverted to snapshot %q", vol.GetName(), r.GetSnapshotName()), waitErr)
	}
	return vol, nil
}
