package service

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
