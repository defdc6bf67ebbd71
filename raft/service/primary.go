package service

import (
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

func mapOf(v *metadata.View, id block.VolumeID) (*metapb.VolumeMap, error) {
	if m := v.Map(id); m != nil {
		return m, nil
	}
	_, _, err := findID(v, id.String())
	return nil, err
}

// ReadMap implements the API.
func (s *Service) ReadMap(ctx context.Context, in *metapb.ReadMapRequest) (*metapb.VolumeMap, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	return mapOf(v, id)
}

// LookupVolume implements the API.
func (s *Service) LookupVolume(ctx context.Context, in *metapb.LookupVolumeRequest) (*metapb.LookupVolumeResponse, error) {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	out := &metapb.LookupVolumeResponse{ClusterId: v.Cluster().GetClusterId(), State: metapb.LookupVolumeResponse_UNKNOWN, Index: v.Index()}
	if v.Volume(id) != nil {
		out.State = metapb.LookupVolumeResponse_LIVE
	} else if _, ok := v.Tombstone(id); ok {
		out.State = metapb.LookupVolumeResponse_TOMBSTONE
	}
	return out, nil
}

// granted returns a primary's volume, or ErrStale if g is no longer the current generation.
func (s *Service) granted(ctx context.Context, volume string, g uint64) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, err = s.cluster(ctx); err != nil {
		return nil, nil, id, err
	}
	if vol, id, err = findID(v, volume); err != nil {
		return nil, nil, id, err
	}
	if now := v.Grant(id).GetGeneration(); now != g {
		return nil, nil, id, fmt.Errorf("%w: volume %q is in generation %d, not %d", block.ErrStale, vol.GetName(), now, g)
	}
	return v, vol, id, nil
}

// ReplaceDisk implements the API.
func (s *Service) ReplaceDisk(ctx context.Context, in *metapb.ReplaceDiskRequest) (*metapb.Run, error) {
	v, vol, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	run := v.Run(id, block.RunIndex(in.GetRun()))
	if run == nil {
		return nil, fmt.Errorf("%w: extent group %d of volume %q is not allocated", block.ErrPrecondition, in.GetRun(), vol.GetName())
	}
	if plansMoves(v) {
		next := v.NextPlacement(id, block.RunIndex(in.GetRun()))
		if next == nil {
			return run, nil
		}
		s.movement.attempted(replicaID{id, v.Move(id).GetToDisk()})
		return next, nil
	}
	next, err := replaceDisk(s.nodes.cell(v), v, id, run)
	if err != nil {
		return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
	}
	return next, nil
}

// replaceDisk returns an extent group's placement with one drained or lost disk replaced by a disk
// that has room for the whole group. It stands in for the planner during a rolling upgrade.
func replaceDisk(c placement.Cell, v *metadata.View, id block.VolumeID, run *metapb.Run) (*metapb.Run, error) {
	whole := v.Cluster().GetExtentSize() * block.ExtentsPerRun
	left := v.Volume(id).GetWantedSize() - int64(run.GetIndex())*whole // the last one may be short
	q := placing(v, id, min(whole, left))
	q.Salt, q.FileSize = rand.Uint64(), fileSizeFor(v, run.GetIndex(), v.Volume(id).GetWantedSize())
	return withinMemberLimit(c, q.Members).ReplaceDisk(q, run)
}

// Propose implements the API.
func (s *Service) Propose(ctx context.Context, in *metapb.ProposeRequest) (*metapb.ProposeResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	f, err := in.FencedCommand()
	if err != nil {
		return nil, err
	}
	switch leave := f.GetLeave(); {
	case leave.GetFull():
		if err := s.checkFullLeave(v, f.GetFence(), leave.GetDiskId()); err != nil {
			return nil, err
		}
		leave.Least = placement.MaxReplicas - 1
	case leave != nil:
		leave.Least = s.least(v, f.GetFence().GetVolumeId(), leave)
	}
	r, index, err := s.commit(ctx, &metapb.Command{Kind: &metapb.Command_Fenced{Fenced: f}})
	if err != nil {
		return nil, err
	}
	vol, err := value[*metapb.Volume](r)
	if err != nil {
		return nil, err
	}
	s.trackMove(v, f)
	if leave := f.GetLeave(); leave != nil && !leave.GetFull() {
		s.nodes.markedOut(diskOf(v, leave.GetDiskId()).GetNode())
	}
	return &metapb.ProposeResponse{Index: index, Version: vol.GetVersion()}, nil
}

// trackMove records the progress that a committed command made on its volume's move, if any. The
// end of a move makes way for the next.
func (s *Service) trackMove(before *metadata.View, f *metapb.FencedCommand) {
	_, id, err := findID(before, f.GetFence().GetVolumeId())
	if err != nil || before.Move(id) == nil {
		return
	}
	if f.GetMoveRun() != nil {
		s.movement.copied(replicaID{id, before.Move(id).GetToDisk()})
	}
	if s.machine.View().Move(id) == nil {
		s.movement.wake()
	}
}

// least returns how many replicas must stay in sync when one is marked out. To a partitioned
// primary every other node looks dead, so its report alone cannot go below the policy's minimum.
// That takes either the replica's own report that it restarted, or this leader finding it
// unavailable too. A primary whose own disk is hung is no better than the replica.
func (s *Service) least(v *metadata.View, volume string, c *metapb.Leave) uint32 {
	leadership, _ := s.consensus.Leadership()
	vol, id, _ := findID(v, volume) // the state machine refuses a missing volume
	unavailable := s.nodes.lost(v, c.GetDiskId(), leadership.Term) || s.nodes.portUnreachable(diskOf(v, c.GetDiskId()).GetNode())
	if c.GetRestarted() || leadership.Leads && unavailable && !s.primaryHangs(v, id) {
		return 1
	}
	return uint32(placement.MinReplicas(int(vol.GetPolicy().GetReplicas())))
}
