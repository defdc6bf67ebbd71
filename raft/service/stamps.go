package service

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// ReportStamps implements the API.
func (s *Service) ReportStamps(ctx context.Context, in *metapb.ReportStampsRequest) (*metapb.ReportStampsResponse, error) {
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_ReportStamps{ReportStamps: in}}); err != nil {
		return nil, err
	}
	return &metapb.ReportStampsResponse{}, nil
}
