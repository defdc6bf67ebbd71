package storagenode

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/lineage"
)

func (c replicaConnector) NewHold(snapshot block.VolumeID, to block.DiskID, wake func()) core.Hold {
	return c.order.Hold(snapshot, to, wake)
}

func (c replicaConnector) Sibling(id block.VolumeID, run block.RunIndex, disks []block.DiskID) block.VolumeID {
	return lineage.Sibling(c.view(), id, run, disks)
}

func (c replicaConnector) SharesScrub(id block.VolumeID, scrub uint64) bool {
	return lineage.SharesScrub(c.view(), id, scrub)
}
