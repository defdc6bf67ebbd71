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

// granted finds the volume that a primary speaks of, if the grant is still its own.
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

// PlaceRuns implements the API. A run that is born already is answered as it is.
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
		if born := v.Run(id, block.RunIndex(r)); born != nil {
			out.Runs = append(out.Runs, born)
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

// placing is a question of where data of a volume is to be, on disks that have room for so many bytes.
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

// replaceDisk is a run with one disk that leaves replaced by another, which has room for all of it.
func replaceDisk(c placement.Cell, v *metadata.View, id block.VolumeID, run *metapb.Run) (*metapb.Run, error) {
	whole := v.Cluster().GetExtentSize() * block.ExtentsPerRun
	left := v.Volume(id).GetWantedSize() - int64(run.GetIndex())*whole // the last one may be short
	q := placing(v, id, min(whole, left))
	q.Salt, q.FileSize = rand.Uint64(), fileSizeFor(v, run.GetIndex(), v.Volume(id).GetWantedSize())
	return withinMemberLimit(c, q.Members).ReplaceDisk(q, run)
}

// placesFor is the part of the cell that a primary on a node can reach.
func (s *Service) placesFor(v *metadata.View, node string) placement.Cell {
	cell := s.nodes.cell(v)
	if localOnly(v) {
		cell.Disks = slices.DeleteFunc(cell.Disks, func(d *metapb.Disk) bool { return d.GetNode() != node })
	}
	return cell
}

// localOnly reports whether servers of before LevelCopies are in the cell. Those
// reach the disks of their own node only, so until they are upgraded volumes
// have one copy, on the primary's node.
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

// least is how many members must stay in when one leaves. A primary that is cut
// off takes everybody else for dead, so its word alone does not go below what the
// policy wants: the member must say itself that it started anew, or be lost to
// this leader, too, as of now.
func (s *Service) least(v *metadata.View, volume string, c *metapb.Leave) uint32 {
	leadership, _ := s.consensus.Leadership()
	if c.GetRestarted() || leadership.Leads && s.nodes.lost(v, c.GetDiskId(), leadership.Term) {
		return 1
	}
	vol, _, _ := findID(v, volume) // one that is absent is the state machine's to refuse
	return uint32(placement.MinReplicas(int(vol.GetPolicy().GetReplicas())))
}
