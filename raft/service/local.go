package service

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// localAPI answers for this server itself, whether or not it leads.
type localAPI struct{ *env }

// ChangeDisk implements the API, for the disks of this server.
func (s *localAPI) ChangeDisk(ctx context.Context, in *metapb.ChangeDiskRequest) (*metapb.ChangeDiskResponse, error) {
	if err := s.checkOwnName(in.GetNode()); err != nil {
		return nil, err
	}
	id, err := s.config.ChangeDisk(ctx, in)
	return &metapb.ChangeDiskResponse{Disk: id.String()}, err
}

// DiffImages implements the API, for the disks of this server.
func (s *localAPI) DiffImages(ctx context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	return s.config.DiffImages(ctx, in)
}

// ListImages implements the API, for the disks of this server.
func (s *localAPI) ListImages(ctx context.Context, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	if epoch := s.store.view().Epoch(); epoch != in.GetEpoch() {
		return nil, fmt.Errorf("%w: this server's state is of metadata epoch %d, not %d", block.ErrUnavailable, epoch, in.GetEpoch())
	}
	return s.config.ListImages(ctx, in)
}

// HandOver implements the API, for the volumes of this server.
func (s *localAPI) HandOver(ctx context.Context, in *metapb.HandOverRequest) (*metapb.HandOverResponse, error) {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := checkWhy(in.GetWhy()); err != nil {
		return nil, err
	}
	if in.GetIfSmooth() {
		return &metapb.HandOverResponse{}, s.config.HandOverIfSmooth(ctx, id, in.GetTo(), in.GetWhy())
	}
	return &metapb.HandOverResponse{}, s.config.HandOver(ctx, id, in.GetTo())
}

// GetProgress implements the API.
func (s *localAPI) GetProgress(_ context.Context, in *metapb.GetProgressRequest) (*metapb.GetProgressResponse, error) {
	if err := s.checkOwnName(in.GetNode()); err != nil {
		return nil, err
	}
	p := s.consensus.Progress()
	return &metapb.GetProgressResponse{
		LastContact: int64(p.LastContact), LastTerm: p.LastTerm, LastIndex: p.LastIndex, Process: s.config.Process,
		DataProblem: strings.ToValidUTF8(p.Problem, ""), DataWarning: strings.ToValidUTF8(p.Warning, ""),
	}, nil
}

// GetEpoch implements the API.
func (s *localAPI) GetEpoch(_ context.Context, in *metapb.GetEpochRequest) (*metapb.GetEpochResponse, error) {
	if in.GetClusterId() != s.consensus.Cluster().String() {
		return nil, fmt.Errorf("%w: this server does not belong to cluster %.40q", block.ErrNotFound, in.GetClusterId())
	}
	epoch := s.consensus.Epoch()
	leader, _ := s.consensus.Leader()
	return &metapb.GetEpochResponse{Number: epoch.Number, Id: epoch.ID[:], Node: s.consensus.Name(), HasLeader: leader != ""}, nil
}

// GetServerTLS implements the API.
func (s *localAPI) GetServerTLS(_ context.Context, in *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	if err := s.checkOwnName(cmp.Or(in.GetNode(), s.consensus.Name())); err != nil {
		return nil, err
	}
	return s.security.GetServerTLS(in)
}

// checkOwnName refuses a call that was meant for another node's server.
func (s *localAPI) checkOwnName(node string) error {
	if node != s.consensus.Name() {
		return fmt.Errorf("%w: this is the server of node %q, not of %.300q", block.ErrNotFound, s.consensus.Name(), node)
	}
	return nil
}
