package storagenode

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (s *Server) diffImages(context.Context, *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	return nil, block.ErrUnsupported
}
