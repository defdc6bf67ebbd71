package service

import (
	"context"

	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// SetDeparture implements the API.
func (s *Service) SetDeparture(ctx context.Context, in *metapb.SetDepartureRequest) (*metapb.SetDepartureResponse, error) {
	if _, err := s.upgradedCluster(ctx, metadata.LevelReplacement, "preparing a stop"); err != nil {
		return nil, err
	}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetDeparture{SetDeparture: in}}); err != nil {
		return nil, err
	}
	s.mover.Wake()
	return &metapb.SetDepartureResponse{}, nil
}

// CheckStop implements the API.
func (s *Service) CheckStop(ctx context.Context, in *metapb.CheckStopRequest) (*metapb.CheckStopResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	n, err := findNode(v, in.GetNode())
	if err != nil {
		return nil, err
	}
	observed := s.observe(v)
	plan, planned := s.mover.CurrentPlan(v)
	if !planned && n.GetDeparture().GetStage() == metapb.Departure_LEAVING {
		return &metapb.CheckStopResponse{Obstacle: "the new leader has not planned the evacuation yet"}, nil
	}
	observed.Plan = plan
	return &metapb.CheckStopResponse{Obstacle: observed.StopObstacle(n, in.GetStopped(), s.quorum(v))}, nil
}

func (s *Service) newDepartures() *leader.Departures {
	return &leader.Departures{Env: s.selector.Env, Rebuilds: s.config.RebuildAfter > 0, Remove: func(ctx context.Context, node string) error {
		_, err := s.RemoveNode(ctx, &metapb.RemoveNodeRequest{Name: node})
		return err
	}}
}
