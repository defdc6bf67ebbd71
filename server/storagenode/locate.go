package storagenode

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// locateTimeout bounds the lookup of a volume's primary.
const locateTimeout = 2 * time.Second

// primaryAddress returns the NBD address of a volume's primary, or "" for this server. If the
// metadata service does not answer, it uses the last grant in the local state.
func (s *Server) primaryAddress(ctx context.Context, id block.VolumeID) (string, error) {
	if s.manager.Serves(id) {
		return "", nil
	}
	r, err := s.askPrimary(ctx, id)
	node, address := r.GetPrimary().GetNode(), r.GetPrimary().GetNbdAddress()
	if err != nil {
		view := s.machine.View()
		node = view.Grant(id).GetNode()
		address = view.Node(node).GetNbdAddress()
	}
	if node == s.Node {
		return "", nil
	}
	return address, nil
}

// maxLocating bounds the concurrent lookups of primaries.
const maxLocating = 8

// askPrimary asks the metadata service for a volume's primary. If an earlier grant can stand in for
// the answer, locateTimeout includes the wait for a slot.
func (s *Server) askPrimary(ctx context.Context, id block.VolumeID) (*metapb.GetPrimaryResponse, error) {
	if s.machine.View().Grant(id) != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, locateTimeout)
		defer cancel()
	}
	select {
	case s.locating <- struct{}{}:
		defer func() { <-s.locating }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	ctx, cancel := context.WithTimeout(ctx, locateTimeout)
	defer cancel()
	return s.towardsLeader().GetPrimary(ctx, &metapb.GetPrimaryRequest{VolumeId: id.String(), Node: s.Node})
}
