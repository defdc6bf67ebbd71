package service

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"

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

const maxRuns = 256

// PlaceRuns implements the API. An extent group that is already allocated keeps its placement.
func (s *Service) PlaceRuns(ctx context.Context, in *metapb.PlaceRunsRequest) (*metapb.PlaceRunsResponse, error) {
	if n := len(in.GetRuns()); n == 0 || n > maxRuns {
		return nil, fmt.Errorf("%w: %d extent groups were requested; one call can place 1 to %d", block.ErrInvalid, n, maxRuns)
	}
	v, vol, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	out, q := &metapb.PlaceRunsResponse{}, placing(v, id, v.Cluster().GetExtentSize())
	for _, r := range in.GetRuns() {
		if int64(r) >= v.Geometry().Runs(vol.GetWantedSize()) {
			return nil, fmt.Errorf("%w: volume %q of %d bytes has no extent group %d", block.ErrInvalid, vol.GetName(), vol.GetWantedSize(), r)
		}
		if allocated := v.Run(id, block.RunIndex(r)); allocated != nil {
			out.Runs = append(out.Runs, allocated)
			continue
		}
		q.Runs = append(q.Runs, block.RunIndex(r))
		q.FileSize = max(q.FileSize, fileSizeFor(v, r, vol.GetWantedSize()))
	}
	if len(q.Runs) > 0 {
		placed, err := withinMemberLimit(s.placesFor(v, v.Grant(id).GetNode()), q.Members).Place(q)
		if err != nil {
			return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
		}
		out.Runs = append(out.Runs, placed...)
	}
	return out, nil
}

// placing builds a placement request for disks that each have room for the given bytes.
func placing(v *metadata.View, id block.VolumeID, bytes int64) placement.Request {
	grant := v.Grant(id)
	return placement.Request{
		Volume: id, Policy: v.Volume(id).GetPolicy(), ExtentSize: bytes, Near: grant.GetNode(), Rack: v.RackOf(id),
		Members: v.Members(id), Generation: grant.GetGeneration(),
	}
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
	next, err := replaceDisk(s.nodes.cell(v), v, id, run)
	if err != nil {
		return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
	}
	return next, nil
}

// replaceDisk returns an extent group's placement with one drained or lost disk replaced by a disk
// that has room for the whole group.
func replaceDisk(c placement.Cell, v *metadata.View, id block.VolumeID, run *metapb.Run) (*metapb.Run, error) {
	whole := v.Cluster().GetExtentSize() * block.ExtentsPerRun
	left := v.Volume(id).GetWantedSize() - int64(run.GetIndex())*whole // the last one may be short
	q := placing(v, id, min(whole, left))
	q.Salt, q.FileSize = rand.Uint64(), fileSizeFor(v, run.GetIndex(), v.Volume(id).GetWantedSize())
	return withinMemberLimit(c, q.Members).ReplaceDisk(q, run)
}

// placesFor returns the part of the cluster that a primary on the node can reach.
func (s *Service) placesFor(v *metadata.View, node string) placement.Cell {
	cell := s.nodes.cell(v)
	if localOnly(v) {
		cell.Disks = slices.DeleteFunc(cell.Disks, func(d *metapb.Disk) bool { return d.GetNode() != node })
	}
	return cell
}

// localOnly reports whether the cluster has servers below LevelCopies. They reach only their own
// disks, so until they are upgraded every volume has one replica, on its primary's node.
func localOnly(v *metadata.View) bool { return v.Level() < metadata.LevelCopies }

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
	if leave := f.GetLeave(); leave != nil {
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
	return &metapb.ProposeResponse{Index: index, Version: vol.GetVersion()}, nil
}

// least returns how many replicas must stay in sync when one is marked out. To a partitioned
// primary every other node looks dead, so its report alone cannot go below the policy's minimum.
// That takes either the replica's own report that it restarted, or this leader being unable to
// reach it too.
func (s *Service) least(v *metadata.View, volume string, c *metapb.Leave) uint32 {
	leadership, _ := s.consensus.Leadership()
	if c.GetRestarted() || leadership.Leads && s.nodes.lost(v, c.GetDiskId(), leadership.Term) {
		return 1
	}
	vol, _, _ := findID(v, volume) // the state machine refuses a missing volume
	return uint32(placement.MinReplicas(int(vol.GetPolicy().GetReplicas())))
}
