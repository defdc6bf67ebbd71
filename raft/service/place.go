package service

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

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
		placed, err := s.placeRuns(v, q)
		if err != nil {
			return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
		}
		out.Runs = append(out.Runs, placed...)
	}
	return out, nil
}

// placeRuns places extent groups on one of the volume's replica sets, or chooses its first.
func (s *Service) placeRuns(v *metadata.View, q placement.Request) ([]*metapb.Run, error) {
	vol, cell := v.Volume(q.Volume), withinMemberLimit(s.placesFor(v, q.Near), q.Members)
	q.Sets, q.Size, q.AllowFull = v.ReplicaSets(q.Volume), vol.GetWantedSize(), plansMoves(v)
	if len(q.Sets) == 0 {
		return s.growth.placeFirst(v, cell, q)
	}
	q.Growth = s.growth.current()
	runs, err := cell.Place(q)
	if present := vol.GetPolicy().GetReplicas(); err != nil && present < q.Policy.GetReplicas() {
		// A replica that the volume does not have yet must not block its writes.
		q.Policy = proto.CloneOf(q.Policy)
		q.Policy.Replicas = present
		return cell.Place(q)
	}
	return runs, err
}

// placing builds a placement request for disks that each have room for the given bytes.
func placing(v *metadata.View, id block.VolumeID, bytes int64) placement.Request {
	grant := v.Grant(id)
	return placement.Request{
		Volume: id, Policy: v.Volume(id).Wanted(), ExtentSize: bytes, Near: grant.GetNode(), Rack: v.RackOf(id),
		Members: v.Members(id), Generation: grant.GetGeneration(),
	}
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
