package service

import (
	"cmp"
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// ScrubVolume implements the API.
func (s *Service) ScrubVolume(ctx context.Context, in *metapb.ScrubVolumeRequest) (*metapb.ScrubVolumeResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, _, err := find(v, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if in.GetCancel() {
		if vol.GetIntegrity().GetRunning() != nil {
			err = s.cancelScrub(ctx, vol, "")
		}
		if err != nil {
			return nil, err
		}
		return &metapb.ScrubVolumeResponse{Scrub: vol.GetIntegrity().GetRunning()}, nil
	}
	r, err := s.propose(ctx, startScrub(vol, true))
	if err != nil {
		return nil, err
	}
	if vol, err = value[*metapb.Volume](r); err != nil {
		return nil, err
	}
	return &metapb.ScrubVolumeResponse{Scrub: cmp.Or(vol.GetIntegrity().GetRunning(), vol.GetIntegrity().GetLast())}, nil
}

func startScrub(vol *metapb.Volume, manual bool) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: vol.GetId(), Manual: manual}}}
}

func (s *Service) cancelScrub(ctx context.Context, vol *metapb.Volume, why string) error {
	c := &metapb.CancelScrub{VolumeId: vol.GetId(), Id: vol.GetIntegrity().GetRunning().GetId(), Why: why}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_CancelScrub{CancelScrub: c}})
	return err
}

// ReportScrub implements the API.
func (s *Service) ReportScrub(ctx context.Context, in *metapb.ReportScrubRequest) (*metapb.ReportScrubResponse, error) {
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_ReportScrub{ReportScrub: in}}); err != nil {
		return nil, err
	}
	return &metapb.ReportScrubResponse{}, nil
}
