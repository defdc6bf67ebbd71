package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// ReportFull implements the API.
func (s *Service) ReportFull(ctx context.Context, in *metapb.ReportFullRequest) (*metapb.ReportFullResponse, error) {
	if n := len(in.GetRuns()); n > maxRuns {
		return nil, fmt.Errorf("%w: %d extent groups were reported; one call can name at most %d", block.ErrInvalid, n, maxRuns)
	}
	v, _, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	disk := diskOf(v, in.GetDiskId())
	if disk == nil && in.GetDiskId() != "" {
		return nil, fmt.Errorf("%w: disk %.80q is not registered", block.ErrInvalid, in.GetDiskId())
	}
	if !plansMoves(v) {
		return &metapb.ReportFullResponse{Remedy: metapb.ReportFullResponse_NONE}, nil
	}
	w := planner.Waiting{Volume: id, Disk: disk.GetId(), Runs: in.GetRuns()}
	fresh := s.peersHeardSince(v, w, s.movement.writesWait(w))
	remedy := s.remedy(v, w)
	if remedy == metapb.ReportFullResponse_MARK_OUT && !fresh {
		// Equal disks fill up together, so the writes wait for the others' next heartbeats.
		remedy = metapb.ReportFullResponse_MOVE
	}
	return &metapb.ReportFullResponse{Remedy: remedy}, nil
}

// remedy returns the planner's answer to waiting writes. In a large cluster, where a pass for each
// report would swamp the leader, they wait for the next round to decide.
func (s *Service) remedy(v *metadata.View, w planner.Waiting) metapb.ReportFullResponse_Remedy {
	last := s.movement.lastPlan()
	if cheapToPlan(v, last) {
		return planner.Remedy(v, s.observe(v), w)
	}
	if last != nil {
		if remedy, ok := last.History.LastRemedy(w); ok {
			return remedy
		}
	}
	return metapb.ReportFullResponse_MOVE
}

// peersHeardSince reports whether the running nodes of a volume's other replicas were heard from
// since a time.
func (s *Service) peersHeardSince(v *metadata.View, w planner.Waiting, since time.Time) bool {
	for _, m := range v.Copies(w.Volume) {
		node := diskOf(v, m.GetDiskId()).GetNode()
		if at, _ := s.nodes.lastSeen(node); m.GetDiskId() != w.Disk && s.nodes.up(node) && at.Before(since) {
			return false
		}
	}
	return true
}

// checkFullLeave refuses to mark a full replica out unless that is still the remedy. The state
// machine refuses an outdated fence.
func (s *Service) checkFullLeave(v *metadata.View, fence *metapb.Fence, disk string) error {
	vol, id, err := findID(v, fence.GetVolumeId())
	if err != nil || fence.GetGeneration() < v.Grant(id).GetGeneration() || fence.GetVersion() < vol.GetVersion() {
		return err
	}
	if planner.Remedy(v, s.observe(v), planner.Waiting{Volume: id, Disk: disk}) != metapb.ReportFullResponse_MARK_OUT {
		return fmt.Errorf("%w: the replica of volume %q on disk %.80s is not marked out for lack of space: "+
			"its data can move, or too few other replicas have room", block.ErrPrecondition, vol.GetName(), disk)
	}
	return nil
}
