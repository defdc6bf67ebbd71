package storagenode

import (
	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

// describer implements replica.Config.Describe with this server's copy of the metadata.
func describer(view func() *metadata.View) func(block.VolumeID) (image.Description, bool) {
	return func(id block.VolumeID) (image.Description, bool) {
		m, err := adapt.Map(&metapb.VolumeMap{Volume: view().Volume(id)}) // fails for an unknown volume
		return description(m.Volume), err == nil
	}
}
