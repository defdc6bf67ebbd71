package metadata

import (
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (d *draft) revertVolume(*metapb.RevertVolume) (*metapb.Volume, error) {
	return nil, block.ErrUnsupported
}
