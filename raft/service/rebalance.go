package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// rebalanceAPI shows and limits the movement of data.
type rebalanceAPI struct{ *env }

const (
	maxTransfers = 1000 // listed in one answer
	maxObstacles = 100
	// minRateLimit is in bytes per second. A lower limit would in effect stop resyncs and rebuilds.
	minRateLimit = 1 << 20
)

// GetRebalance implements the API.
func (s *rebalanceAPI) GetRebalance(ctx context.Context, _ *metapb.GetRebalanceRequest) (*metapb.GetRebalanceResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	p, ok := s.leader.Mover.CurrentPlan(v)
	if !ok {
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
	for _, problem := range p.Blocked[:min(len(p.Blocked), maxObstacles)] {
		out.Obstacles = append(out.Obstacles, &metapb.Obstacle{
			VolumeId: problem.Volume.String(), VolumeName: v.Volume(problem.Volume).GetName(), DiskId: problem.Disk, Reason: problem.Reason,
			Problem: diagnosis.Clip(diagnosis.NameDisks(v, problem.Cause)), Remedy: diagnosis.Clip(diagnosis.NameDisks(v, problem.Advice())),
		})
	}
	return out, nil
}

// RebalanceTotals returns GetRebalance's settings and totals as of the last round of planning, for
// metrics. It returns nil unless this server leads and has a plan.
func (s *rebalanceAPI) RebalanceTotals() *metapb.GetRebalanceResponse {
	p := s.leader.Mover.LastPlan()
	if !s.store.leads() || p == nil {
		return nil
	}
	return s.summarise(s.store.view(), p)
}

func (s *rebalanceAPI) summarise(v *metadata.View, p *leader.Plan) *metapb.GetRebalanceResponse {
	out := &metapb.GetRebalanceResponse{
		Settings: v.Rebalance(), BytesDone: s.leader.Mover.BytesDone(), BytesLeft: p.BytesLeft, Blocked: int64(len(p.Blocked)),
	}
	for _, work := range p.Active {
		if !query.IsPaused(v, work.Reason, work.Urgent) {
			out.Running++
		}
	}
	out.Queued = int64(len(p.Active)+len(p.Queued)) - out.Running
	return out
}

func transferOf(v *metadata.View, work planner.Work, state metapb.Transfer_State) *metapb.Transfer {
	if query.IsPaused(v, work.Reason, work.Urgent) {
		state = metapb.Transfer_PAUSED
	}
	return &metapb.Transfer{
		VolumeId: work.Volume.String(), VolumeName: v.Volume(work.Volume).GetName(), FromDisk: work.From, ToDisk: work.To,
		Reason: work.Reason, Urgent: work.Urgent, State: state, BytesLeft: work.Bytes,
	}
}

// leavingBytes returns the volume data on each draining or lost disk. Shared blocks count once
// where they have been measured.
func (s *rebalanceAPI) leavingBytes(v *metadata.View) map[string]int64 {
	bytes := map[string]int64{}
	for disk, content := range v.Contents(placement.Leaves) {
		for _, id := range content.Volumes {
			bytes[disk] += s.nodes.Usage.Charged(id.String(), disk)
		}
	}
	return bytes
}

// ConfigureRebalance implements the API.
func (s *rebalanceAPI) ConfigureRebalance(ctx context.Context, in *metapb.ConfigureRebalanceRequest) (*metapb.RebalanceSettings, error) {
	if rate := in.GetRate(); rate != 0 && rate < minRateLimit {
		return nil, fmt.Errorf("%w: a rate limit of %d bytes per second is too low: use at least %s/s, or run `gabion rebalance pause`",
			block.ErrInvalid, rate, block.FormatSize(minRateLimit))
	}
	set := &metapb.SetRebalance{Paused: in.Paused, Rate: in.Rate}
	if err := s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: set}}); err != nil {
		return nil, err
	}
	s.leader.Mover.Wake()
	return s.store.view().Rebalance(), nil
}
