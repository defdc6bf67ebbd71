package metadata

import (
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (d *draft) applyRecovery(*metapb.RecoveryCommand) error { return block.ErrUnsupported }
