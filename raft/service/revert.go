package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// RevertVolume implements the API. It commits the revert, then waits for the snapshot's primary to
// complete it.
func (s *restoreAPI) RevertVolume(ctx context.Context, in *metapb.RevertVolumeRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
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
	c := &metapb.Command{Kind: &metapb.Command_RevertVolume{RevertVolume: &metapb.RevertVolume{
		VolumeId: id.String(), SnapshotId: snapshot.String(), Version: in.GetVersion(),
	}}}
	o := vol.GetOverwrite()
	rollsBack := vol.GetVersion() == in.GetVersion() && o.GetRunning() && !o.GetDiscarded() && o.GetSnapshotId() == snapshot.String()
	if !rollsBack { // the state machine accepts a rollback only once the loaders are stopped
		c.Level, c.Time = v.Level(), s.clock().UnixNano()
		if r := v.Try(c); r.Err != nil {
			return nil, r.Err
		} else if !r.Changed { // the request is repeated
			return s.awaitRevert(ctx, id, snapshot, in.GetVersion())
		}
	}
	// A half-restored volume is worth less than its old content, whose damage may be the reason for
	// the restore. But a suspended restore may have finished.
	damaged, err := s.admitRevert(ctx, v, snapshot, vol.GetWantedSize(), rollsBack && !vol.GetLoad().GetSuspended())
	if err != nil {
		return nil, fmt.Errorf("volume %q was not reverted: %w", vol.GetName(), err)
	}
	if rollsBack {
		err := s.stopOverwrite(ctx, vol, "an operator reverted the volume")
		// Deleting a pending snapshot ends the restore before it has written anything.
		if v = s.store.view(); err != nil || v.Volume(snapshot) == nil && !sameOverwrite(vol, v.Volume(id)) {
			return v.Volume(id), err
		}
	}
	if vol, err = s.store.proposeVolume(ctx, c); err != nil {
		return nil, err
	}
	s.leader.Checks.Forget(snapshot)
	if damaged {
		s.reportInheritedDamage(ctx, vol)
	}
	return s.awaitRevert(ctx, id, snapshot, in.GetVersion())
}

// admitRevert decides whether a volume of the given size may give up its data for a snapshot. That
// cannot be undone, so whatever the revert needs in order to finish is checked here. The rollback
// of a restore needs only a snapshot that opens.
func (s *restoreAPI) admitRevert(ctx context.Context, v *metadata.View, id block.VolumeID, size int64, rollback bool) (damaged bool, err error) {
	snapshot := v.Volume(id)
	if snapshot.GetSource().GetPending() { // the state machine refuses it, and a rollback deletes it
		return false, nil
	}
	if err := cmp.Or(s.checkReachable(ctx, v, id), query.CheckSourceDisks(v, id, size)); err != nil {
		return false, err
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	state, err := s.leader.Checks.Await(wait, id)
	recorded := s.store.view().Volume(id).GetIntegrity().GetDamage() != nil // also during the check
	switch name := snapshot.GetName(); {
	case err != nil:
		err = fmt.Errorf("%w: the disks are still checking snapshot %q: try again: %w", block.ErrUnavailable, name, err)
		return false, metapb.WithDetail(err, detail.Checking, id.String())
	case leader.Unanswered(state.Unopened):
		return false, fmt.Errorf("%w: snapshot %q could not be checked (%v): try again", block.ErrUnavailable, name, state.Unopened)
	case state.Unopened != nil:
		return false, fmt.Errorf("%w: snapshot %q cannot be opened (%v): bring back a disk with another replica of it, or restore a backup to a new volume",
			block.ErrPrecondition, name, state.Unopened)
	case (recorded || state.Lost) && !rollback:
		return true, damageRefusal(snapshot, recorded)
	case !rollback:
		return false, s.reserveRevert(ctx, snapshot)
	}
	return recorded || state.Lost, nil
}

// reserveRevert holds the space for a revert to a snapshot. The disks repeat their attempts while
// they free reclaimed data.
func (s *restoreAPI) reserveRevert(ctx context.Context, snapshot *metapb.Volume) error {
	v := s.store.view()
	vol, later := v.Volume(query.ID(snapshot.GetSource().GetVolumeId())), space.LaterSnapshots(v, snapshot)
	if s.revertAwaitsReports(v, vol, snapshot, later) {
		err := fmt.Errorf("%w: the disks are still measuring the snapshots after %q: try again", block.ErrUnavailable, snapshot.GetName())
		return metapb.WithDetail(err, detail.Checking, snapshot.GetId())
	}
	need, kept := space.RevertNeed(v, &s.nodes.Usage, snapshot, later), len(later)
	if !need.None() && s.space.Current(v).Admit(vol, need, space.Bounded) != nil {
		for kept > 0 && v.Reclaimable(query.ID(later[kept-1].GetId())) { // these yield, and so need no copies
			kept--
		}
		need = space.RevertNeed(v, &s.nodes.Usage, snapshot, later[:kept])
	}
	_, err := s.reserve(ctx, vol, need, space.Requested)
	for ; err == nil && kept < len(later); kept++ {
		reclaim := &metapb.UndoCommand_Reclaim{Reclaim: &metapb.Reclaim{VolumeId: later[kept].GetId()}}
		_, err = s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: reclaim})
	}
	if errors.Is(err, block.ErrNoSpace) {
		return fmt.Errorf("%w; a revert needs less once the snapshots after %q are deleted", err, snapshot.GetName())
	}
	return err
}

// measuredWithin is how long a busy disk may take to measure a change and report it.
const measuredWithin = 2 * leader.ReportsSettle

// revertAwaitsReports reports whether a revert's need may include changes that the disks have not
// reported yet, and might then not fit. Those changes precede the newest snapshot.
func (s *restoreAPI) revertAwaitsReports(v *metadata.View, vol, snapshot *metapb.Volume, later []*metapb.Volume) bool {
	if len(later) == 0 || s.clock().Sub(time.Unix(0, later[len(later)-1].GetCreatedAt())).Abs() >= measuredWithin {
		return false
	}
	var most space.Need
	for _, m := range v.Replicas(query.ID(snapshot.GetId())) {
		if !query.Disk(v, m.GetDiskId()).GetReflink() {
			most.Add(m.GetDiskId(), 2*vol.GetWantedSize()) // the changes themselves, and their copies
		}
	}
	return s.space.Current(v).Admit(vol, most, space.Requested) != nil
}

func damageRefusal(snapshot *metapb.Volume, recorded bool) error {
	problem := "lost blocks on every reachable replica"
	if recorded {
		problem = "lost or conflicting blocks on record"
	}
	remedy := fmt.Sprintf("`gabion volume create NAME --from %s` restores what is left to a new volume", snapshot.GetId())
	if snapshot.GetPolicy().WantsChecksums() {
		remedy = fmt.Sprintf("`gabion volume scrub %s` repairs what it can and lists the rest, and %s", snapshot.GetId(), remedy)
	}
	return fmt.Errorf("%w: snapshot %q has %s: %s", block.ErrPrecondition, snapshot.GetName(), problem, remedy)
}

// reportInheritedDamage renews the damage record that a revert to a damaged snapshot has cleared.
func (s *restoreAPI) reportInheritedDamage(ctx context.Context, vol *metapb.Volume) {
	_, err := s.events.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{
		Type: metadata.BlocksLost, VolumeId: vol.GetId(),
		Message: fmt.Sprintf("the volume was rolled back to snapshot %q, which has damaged blocks", vol.GetRevert().GetSnapshotName()),
	}})
	if err != nil {
		s.log.Warn("cannot record that a volume was rolled back to a damaged snapshot; scrub it", "volume_id", vol.GetId(), "err", err)
	}
}

// checkReachable refuses a snapshot with an extent group whose in-sync replicas are all down.
func (s *restoreAPI) checkReachable(ctx context.Context, v *metadata.View, snapshot block.VolumeID) error {
	if disks := s.unreachable(ctx, v, snapshot); disks != nil {
		return fmt.Errorf("%w: a part of snapshot %q has no reachable in-sync replica: start the servers of disks %s",
			block.ErrPrecondition, v.Volume(snapshot).GetName(), strings.Join(disks, ", "))
	}
	return nil
}

// unreachable returns the disks of an extent group whose in-sync replicas are all down, or nil.
func (s *restoreAPI) unreachable(ctx context.Context, v *metadata.View, volume block.VolumeID) []string {
	var usable []string
	for _, m := range v.Replicas(volume) {
		d := query.Disk(v, m.GetDiskId())
		if m.GetState() == metapb.Replica_IN && s.nodes.Usable(v, d) && s.prober.Answers(ctx, v, d.GetNode()) {
			usable = append(usable, d.GetId())
		}
	}
	for group := range v.ExtentGroups(volume) {
		if !slices.ContainsFunc(group.GetDisks(), func(id string) bool { return slices.Contains(usable, id) }) {
			return group.GetDisks()
		}
	}
	return nil
}

// awaitRevert waits for the revert that was requested at a version, replacing the snapshot's
// primary if it is unreachable.
func (s *restoreAPI) awaitRevert(ctx context.Context, id, snapshot block.VolumeID, version uint64) (*metapb.Volume, error) {
	if _, err := s.reserve(ctx, s.store.view().Volume(id), space.Need{}, space.Accepted); err != nil { // the state reserves it now
		return nil, err
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	v, waitErr := s.confirmer.awaitPrimary(wait, snapshot, func(v *metadata.View) bool {
		r := v.Volume(id).GetRevert()
		return !r.GetPending() || r.GetFromVersion() != version
	})
	vol, _, err := query.VolumeByID(v, id.String())
	switch r := vol.GetRevert(); {
	case err != nil:
		return nil, err
	case r.GetFromVersion() != version && r.GetSnapshotName() == "":
		return nil, fmt.Errorf("%w: a restore has since discarded the content of volume %q", block.ErrStale, vol.GetName())
	case r.GetFromVersion() != version:
		return nil, fmt.Errorf("%w: another request has since reverted volume %q to snapshot %q", block.ErrStale, vol.GetName(), r.GetSnapshotName())
	case r.GetPending():
		return nil, s.confirmer.unconfirmed(v, snapshot, fmt.Sprintf("volume %q is being reverted to snapshot %q", vol.GetName(), r.GetSnapshotName()), waitErr)
	}
	return vol, nil
}
