package service

import (
	"context"
	"fmt"

	"google.golang.org/grpc/metadata"

	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// GetEpoch implements the API.
func (s *Service) GetEpoch(_ context.Context, in *metapb.GetEpochRequest) (*metapb.GetEpochResponse, error) {
	if in.GetClusterId() != s.consensus.Cluster().String() {
		return nil, fmt.Errorf("%w: this server does not belong to cluster %.40q", block.ErrNotFound, in.GetClusterId())
	}
	epoch := s.consensus.Epoch()
	leader, _ := s.consensus.Leader()
	return &metapb.GetEpochResponse{Number: epoch.Number, Id: epoch.ID[:], Node: s.consensus.Name(), HasLeader: leader != ""}, nil
}

// checkEpoch refuses a call from a server of another metadata epoch. Clients have no epoch.
func (s *Service) checkEpoch(ctx context.Context, p permit) (err error) {
	var caller block.MetadataEpoch
	switch header := metadata.ValueFromIncomingContext(ctx, channel.EpochHeader); {
	case p.rpc == "GetEpoch":
		return nil
	case len(header) > 0:
		if caller, err = channel.ParseEpoch(header[0]); err != nil {
			return err
		}
	case p.allow != byPeers && len(metadata.ValueFromIncomingContext(ctx, forwarded)) == 0:
		return nil
	}
	switch own := s.consensus.Epoch(); {
	case caller == own:
		return nil
	case caller.Number < own.Number:
		return Superseded(caller, own, s.consensus.Name())
	default: // the caller tries its other servers
		return fmt.Errorf("%w: node %q is in metadata epoch %s, not in %s: it must join the cluster again",
			block.ErrUnavailable, s.consensus.Name(), own, caller)
	}
}

// Superseded returns the error for a server of an old epoch that has met a node of a newer one.
func Superseded(old, current block.MetadataEpoch, node string) error {
	return fmt.Errorf("%w: the cluster was recovered, and node %q is in metadata epoch %s; a server of epoch %s must join again: "+
		"stop it, move raft/ out of its --data, and start it with --join (and a new join token, with TLS)", block.ErrPrecondition, node, current, old)
}
