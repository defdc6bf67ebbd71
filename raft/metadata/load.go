package metadata

import (
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (d *draft) updateLoad(*metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	return nil, block.ErrUnsupported
}
