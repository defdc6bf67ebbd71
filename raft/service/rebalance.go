package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	maxTransfers = 1000 // listed in one answer
	maxObstacles = 100
	// minRateLimit is in bytes per second. A lower limit would in effect stop resyncs and rebuilds.
	minRateLimit = 1 << 20
)

// GetRebalance implements the API.
func (s *Service) GetRebalance(ctx context.Context, _ *metapb.GetRebalanceRequest) (*metapb.GetRebalanceResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	p, ok := s.currentPlan(v)
	if !ok && plansMoves(v) {
		return nil, fmt.Errorf("%w: the new leader is still planning: try again", block.ErrUnavailable)
	}
	out := s.summarise(v, p)
	out.LeavingBytes = s.leavingBytes(v)
	for _, work := range p.Active[:min(len(p.Active), maxTransfers)] {
		t := transferOf(v, work, metapb.Transfer_RUNNING)
		if m := v.Move(work.Volume); m.GetFromDisk() == work.From && m.GetToDisk() == work.To {
			t.BytesDone = max(m.GetBytes()-work.Bytes, 0)
		}
		out.Transfers = append(out.Transfers, t)
	}
	for _, work := range p.Queued[:min(len(p.Queued), maxTransfers-len(out.Transfers))] {
		out.Transfers = append(out.Transfers, transferOf(v, work, metapb.Transfer_QUEUED))
	}
	for _, problem := range p.blocked[:min(len(p.blocked), maxObstacles)] {
		out.Obstacles = append(out.Obstacles, &metapb.Obstacle{
			VolumeId: problem.Volume.String(), VolumeName: v.Volume(problem.Volume).GetName(), DiskId: problem.Disk, Reason: problem.Reason,
			Problem: clip(nameDisks(v, problem.Cause)), Remedy: clip(nameDisks(v, problem.Remedy)),
		})
	}
	return out, nil
}

// RebalanceTotals returns GetRebalance's settings and totals as of the last round of planning, for
// metrics. It returns nil unless this server leads and has a plan.
func (s *Service) RebalanceTotals() *metapb.GetRebalanceResponse {
	p := s.movement.lastPlan()
	if state, _ := s.consensus.Leadership(); !state.Leads || p == nil {
		return nil
	}
	return s.summarise(s.machine.View(), p)
}

func (s *Service) summarise(v *metadata.View, p *plan) *metapb.GetRebalanceResponse {
	out := &metapb.GetRebalanceResponse{
		Settings: v.Rebalance(), BytesDone: s.movement.progress(), BytesLeft: p.bytesLeft, Blocked: int64(len(p.blocked)),
	}
	for _, work := range p.Active {
		if !isPaused(v, work.Reason, work.Urgent) {
			out.Running++
		}
	}
	out.Queued = int64(len(p.Active)+len(p.Queued)) - out.Running
	return out
}

// isPaused reports whether a move waits for `gabion rebalance resume`.
func isPaused(v *metadata.View, reason metapb.Move_Reason, urgent bool) bool {
	return v.Rebalance().GetPaused() && reason != metapb.Move_REBUILD && !urgent
}

func transferOf(v *metadata.View, work planner.Work, state metapb.Transfer_State) *metapb.Transfer {
	if isPaused(v, work.Reason, work.Urgent) {
		state = metapb.Transfer_PAUSED
	}
	return &metapb.Transfer{
		VolumeId: work.Volume.String(), VolumeName: v.Volume(work.Volume).GetName(), FromDisk: work.From, ToDisk: work.To,
		Reason: work.Reason, Urgent: work.Urgent, State: state, BytesLeft: work.Bytes,
	}
}

// leavingBytes returns the volume data on each draining or lost disk. Shared blocks count once
// where they have been measured.
func (s *Service) leavingBytes(v *metadata.View) map[string]int64 {
	bytes := map[string]int64{}
	for disk, content := range v.Contents(placement.Leaves) {
		for _, id := range content.Volumes {
			if detail := s.nodes.usage.detail(id.String(), disk); detail != nil {
				bytes[disk] += detail.GetCharged()
			} else {
				bytes[disk] += s.nodes.usage.of(id.String(), disk)
			}
		}
	}
	return bytes
}

// ConfigureRebalance implements the API.
func (s *Service) ConfigureRebalance(ctx context.Context, in *metapb.ConfigureRebalanceRequest) (*metapb.RebalanceSettings, error) {
	if rate := in.GetRate(); rate != 0 && rate < minRateLimit {
		return nil, fmt.Errorf("%w: a rate limit of %d bytes per second is too low: use at least %s/s, or run `gabion rebalance pause`",
			block.ErrInvalid, rate, block.FormatSize(minRateLimit))
	}
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	set := &metapb.SetRebalance{Paused: in.Paused, Rate: in.Rate}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: set}}); err != nil {
		return nil, err
	}
	s.movement.wake()
	return s.machine.View().Rebalance(), nil
}
