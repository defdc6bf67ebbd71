package service

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// SetDeparture implements the API.
func (s *nodeAPI) SetDeparture(ctx context.Context, in *metapb.SetDepartureRequest) (*metapb.SetDepartureResponse, error) {
	if err := s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_SetDeparture{SetDeparture: in}}); err != nil {
		return nil, err
	}
	s.leader.Mover.Wake()
	return &metapb.SetDepartureResponse{}, nil
}

// CheckStop implements the API.
func (s *nodeAPI) CheckStop(ctx context.Context, in *metapb.CheckStopRequest) (*metapb.CheckStopResponse, error) {
	v, n, err := s.store.readNode(ctx, in.GetNode())
	if err != nil {
		return nil, err
	}
	return s.checkStop(v, diagnosis.Stop{Node: n, Returns: in.GetReturns(), Stopped: in.GetStopped()}), nil
}

// PermitStop implements the API.
func (s *nodeAPI) PermitStop(ctx context.Context, in *metapb.PermitStopRequest) (*metapb.CheckStopResponse, error) {
	for {
		if r, err := s.permitStop(ctx, in); !errors.Is(err, block.ErrStale) {
			return r, err
		}
	}
}

// permitStop returns ErrStale if another change came between the check and its record.
func (s *nodeAPI) permitStop(ctx context.Context, in *metapb.PermitStopRequest) (*metapb.CheckStopResponse, error) {
	v, n, err := s.store.readNode(ctx, in.GetNode())
	if err != nil {
		return nil, err
	}
	r, departure := &metapb.CheckStopResponse{}, n.GetDeparture()
	if !in.GetWithdraw() {
		if departure.GetStage() != metapb.Departure_STAGE_UNSPECIFIED && departure.GetReturns() != in.GetReturns() {
			return nil, fmt.Errorf("%w: another command has changed whether node %q returns from its stop", block.ErrPrecondition, n.GetName())
		}
		r = s.checkStop(v, diagnosis.Stop{Node: n, Returns: in.GetReturns(), Stopped: in.GetStopped()})
	}
	if r.Obstacle != "" || departure.GetPermitted() != in.GetWithdraw() {
		return r, nil
	}
	c := &metapb.PermitStop{Node: n.GetName(), Withdraw: in.GetWithdraw(), Process: n.GetProcess(), Departure: departure, Counted: diagnosis.Permitted(v, n.GetName())}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_PermitStop{PermitStop: c}}); err != nil {
		return nil, err
	}
	return r, nil
}

func (s *nodeAPI) checkStop(v *metadata.View, stop diagnosis.Stop) *metapb.CheckStopResponse {
	observed := s.observer.observe(v)
	plan, planned := s.leader.Mover.CurrentPlan(v)
	if !planned && stop.Node.GetDeparture().GetStage() == metapb.Departure_LEAVING {
		return &metapb.CheckStopResponse{Obstacle: "the new leader has not planned the evacuation yet"}
	}
	observed.Plan = plan
	obstacle, awaits := observed.StopObstacle(stop, s.observer.quorum(v))
	return &metapb.CheckStopResponse{Obstacle: obstacle, Awaits: awaits}
}

// maxMaintenance limits one maintenance period.
const maxMaintenance = 7 * units.Day

// SetMaintenance implements the API.
func (s *nodeAPI) SetMaintenance(ctx context.Context, in *metapb.SetMaintenanceRequest) (*metapb.SetMaintenanceResponse, error) {
	c, period := &metapb.SetMaintenance{Node: in.GetNode()}, time.Duration(in.GetDuration())
	if period < 0 || period > maxMaintenance {
		return nil, fmt.Errorf("%w: a maintenance lasts up to %s, not %s: start it again to extend it",
			block.ErrInvalid, units.FormatDuration(maxMaintenance), units.FormatDuration(period))
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	was := v.Settings().GetMaintenanceUntil()
	if c.Node != "" {
		was = v.Node(c.Node).GetMaintenanceUntil()
	}
	if period > 0 {
		c.Until = s.clock().Add(period).UnixNano()
	}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: c}}); err != nil {
		return nil, err
	}
	return &metapb.SetMaintenanceResponse{Until: c.Until, Absent: period == 0 && was == 0}, nil
}
