package storagenode

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// locateTimeout bounds how long the metadata service is asked where a volume is served.
const locateTimeout = 2 * time.Second

// primaryAddress is the address of the server that is to serve a volume; "": this one. While
// the metadata service cannot say, the last grant that this server knows does.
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

// maxLocating is how many clients at a time have the metadata service asked for their primary.
const maxLocating = 8

// askPrimary asks the metadata service which server is to serve a volume. Where an earlier grant
// can stand in for the answer, whereTime includes the wait for a slot.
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
	return s.client.GetPrimary(ctx, &metapb.GetPrimaryRequest{VolumeId: id.String(), Node: s.Node})
}
