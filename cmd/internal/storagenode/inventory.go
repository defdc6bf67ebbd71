package storagenode

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (s *Server) listImages(context.Context, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	return nil, block.ErrUnsupported
}
