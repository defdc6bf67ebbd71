package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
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

// OverwriteVolume implements the API.
func (s *restoreAPI) OverwriteVolume(ctx context.Context, in *metapb.OverwriteVolumeRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if in.GetDiscard() && resumesDiscarded(vol, in.GetLoad()) && s.unreachable(ctx, v, id) == nil {
		return vol, nil
	}
	if err := s.admitOverwrite(ctx, v, vol, in); err != nil {
		return nil, err
	}
	s.space.Admission.Lock()
	defer s.space.Admission.Unlock()
	if err := s.space.Recheck(s.store.view(), vol, in.GetDiscard()); err != nil {
		return nil, fmt.Errorf("the data for volume %q does not fit any more: %w", vol.GetName(), err)
	}
	return s.store.proposeVolume(ctx, overwriteCommand(in))
}

func overwriteCommand(in *metapb.OverwriteVolumeRequest) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: in}}}}
}

// resumesDiscarded reports whether a volume has discarded its content for a load that can continue.
func resumesDiscarded(vol *metapb.Volume, load *metapb.Load) bool {
	o, l := vol.GetOverwrite(), vol.GetLoad()
	return o.GetRunning() && o.GetDiscarded() && l.Content() == load.Content() && !l.GetPermanent() && !l.GetSuspended()
}

// admitOverwrite refuses a restore in place that the state machine would refuse, or that would wait
// for unreachable replicas. Only the caller knows how much space it needs.
func (s *restoreAPI) admitOverwrite(ctx context.Context, v *metadata.View, vol *metapb.Volume, in *metapb.OverwriteVolumeRequest) error {
	switch o := vol.GetOverwrite(); {
	case o != nil && o.GetSnapshotId() == in.GetSnapshotId(): // it is repeated
	case in.GetDiscard():
		if err := s.checkPlaceable(v, vol); err != nil {
			return fmt.Errorf("volume %q could not get new replicas: %w", vol.GetName(), err)
		}
	case !o.GetRunning():
		if disks := s.unreachable(ctx, v, query.ID(vol.GetId())); disks != nil {
			return fmt.Errorf("%w: the old content of volume %q cannot be kept, because a part has no reachable in-sync replica: start the servers of disks %s",
				block.ErrPrecondition, vol.GetName(), strings.Join(disks, ", "))
		}
	}
	c := overwriteCommand(in)
	c.Level, c.Time = v.Level(), s.clock().UnixNano()
	return v.Try(c).Err
}

// checkPlaceable returns why a volume without data could not place an extent group on empty disks.
func (s *restoreAPI) checkPlaceable(v *metadata.View, vol *metapb.Volume) error {
	q, cluster := query.PlacementRequest(v, query.ID(vol.GetId()), v.Cluster().GetExtentSize()), s.nodes.Topology(v)
	q.ExtentGroups, q.Replicas, q.Near, cluster.Disks = []block.GroupIndex{0}, nil, "", slices.Clone(cluster.Disks)
	for i, d := range cluster.Disks {
		d = proto.CloneOf(d)
		if d.Available, cluster.Disks[i] = d.Capacity, d; d.State != metapb.Disk_FAILED {
			d.State = metapb.Disk_ONLINE
		}
	}
	_, err := placeOrFewer(q, cluster.Place, q.Policy.GetReplicas(), func() bool { return query.LacksDisk(v, block.VolumeID{}) })
	if errors.Is(err, block.ErrUnavailable) { // which clients would retry
		return fmt.Errorf("%w: %v", block.ErrPrecondition, err)
	}
	return err
}

// stopOverwrite fences and detaches the loaders of a volume's restore in place. If the snapshot is
// not ready, it deletes that instead, which ends the restore.
func (s *restoreAPI) stopOverwrite(ctx context.Context, vol *metapb.Volume, reason string) error {
	id, kept := query.ID(vol.GetId()), vol.GetOverwrite().GetSnapshotId()
	stop := &metapb.UpdateLoadRequest{VolumeId: vol.GetId(), Step: metapb.UpdateLoadRequest_STOP, SnapshotId: kept, Failure: reason}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: stop}}); err != nil {
		return err
	}
	v := s.store.view()
	if !sameOverwrite(vol, v.Volume(id)) { // the attachments may be a user's
		return nil
	}
	if snapshot := v.Volume(query.ID(kept)); snapshot.GetSource().GetPending() {
		_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: kept, Version: snapshot.GetVersion()}}})
		return err
	}
	return s.attachments.detach(ctx, id, vol.GetName(), v.Attachments(id))
}

// sameOverwrite reports whether a volume's restore in place is still running in a later state.
func sameOverwrite(earlier, now *metapb.Volume) bool {
	return now.GetOverwrite().GetRunning() && now.GetOverwrite().GetSnapshotId() == earlier.GetOverwrite().GetSnapshotId()
}

// rollBack ends a restore in place with the volume's old content. It does not stop a restore that
// can still resume, unless the revert can follow.
func (s *restoreAPI) rollBack(ctx context.Context, vol *metapb.Volume, reason string) error {
	v, id := s.store.view(), query.ID(vol.GetId())
	if !sameOverwrite(vol, v.Volume(id)) {
		return nil
	}
	if !vol.GetLoad().GetPermanent() {
		if _, err := s.admitRevert(ctx, v, query.ID(vol.GetOverwrite().GetSnapshotId()), vol.GetWantedSize(), true); err != nil {
			return fmt.Errorf("the restore of volume %q was not rolled back: %w", vol.GetName(), err)
		}
	}
	err := s.stopOverwrite(ctx, vol, reason)
	if now := s.store.view().Volume(id); err == nil && sameOverwrite(vol, now) {
		_, err = s.RevertVolume(ctx, &metapb.RevertVolumeRequest{VolumeId: now.GetId(), SnapshotId: now.GetOverwrite().GetSnapshotId(), Version: now.GetVersion()})
	}
	return err
}

// ReserveSpace implements the API.
func (s *restoreAPI) ReserveSpace(ctx context.Context, in *metapb.ReserveSpaceRequest) (*metapb.ReserveSpaceResponse, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	writes, err := requestedWrites(vol, in)
	if err != nil {
		return nil, err
	}
	out := &metapb.ReserveSpaceResponse{GroupSize: v.Geometry().GroupSize()}
	if in.GetCheck() != metapb.ReserveSpaceRequest_CHECK_UNSPECIFIED {
		return out, s.checkRestore(ctx, v, vol, in, writes)
	}
	if vol.GetOverwrite().GetRunning() { // a loader that waits for space is not silent
		s.leader.Overwrites.Loaders.Requested(vol.GetId())
	}
	need, standing := writes.Need(v, vol), standingOf(in)
	if out.Freeing, err = s.reserve(ctx, vol, need, standing); errors.Is(err, block.ErrNoSpace) && standing == space.Accepted {
		out.Freeing, err = s.reserve(ctx, vol, s.space.Last(v).LessMargin(need), standing)
	}
	if groups := in.GetExtentGroups(); len(groups) > 0 {
		out.Free = s.space.Last(v).LeastFree(v.ExtentGroup(id, block.GroupIndex(groups[0])).GetDisks())
	}
	return out, err
}

// checkRestore returns why a restore in place could not begin.
func (s *restoreAPI) checkRestore(ctx context.Context, v *metadata.View, vol *metapb.Volume, in *metapb.ReserveSpaceRequest, writes space.Writes) error {
	probe := &metapb.OverwriteVolumeRequest{
		VolumeId: vol.GetId(), SnapshotId: block.NewUUID().String(), Load: &metapb.Load{Origin: "a check"},
		Discard: in.GetCheck() == metapb.ReserveSpaceRequest_DISCARDING,
	}
	if err := s.admitOverwrite(ctx, v, vol, probe); err != nil || len(in.GetExtentGroups()) == 0 {
		return err
	}
	return s.space.Check(v, vol, leader.Restore{Discard: probe.Discard, Writes: writes}, standingOf(in))
}

func standingOf(in *metapb.ReserveSpaceRequest) space.Standing {
	switch {
	case in.GetFreeOnly():
		return space.Bounded
	case in.GetAccepted():
		return space.Accepted
	}
	return space.Requested
}

func requestedWrites(vol *metapb.Volume, in *metapb.ReserveSpaceRequest) (space.Writes, error) {
	groups, sizes := in.GetExtentGroups(), in.GetGroupBytes()
	if len(groups) != len(sizes) {
		return nil, fmt.Errorf("%w: the request has %d extent groups and %d sizes", block.ErrInvalid, len(groups), len(sizes))
	}
	writes, total := space.Writes{}, int64(0)
	for i, group := range groups {
		if sizes[i] < 0 || sizes[i] > 2*vol.GetWantedSize()-total { // an estimate may be too high
			return nil, fmt.Errorf("%w: extent group %d cannot take %d bytes", block.ErrInvalid, group, sizes[i])
		}
		writes[block.GroupIndex(group)] += sizes[i]
		total += sizes[i]
	}
	return writes, nil
}

// reserve admits and holds the need of a load or a revert, and reclaims the data in its way. It
// reports whether a disk has yet to free that.
func (s *restoreAPI) reserve(ctx context.Context, vol *metapb.Volume, need space.Need, standing space.Standing) (freeing bool, err error) {
	s.space.Admission.Lock()
	err = s.space.Reserve(s.store.view(), vol, need, standing)
	s.space.Admission.Unlock()
	if err != nil {
		return false, err
	}
	return s.leader.Reclaimer.ForNeed(ctx, need)
}
