package adapt

import "github.com/gabion-storage/gabion/internal/block"

// Lineage is the replica.Config.Lineage of a server.
func (r LocalRegistry) Lineage(id block.VolumeID) block.Lineage {
	l, _ := r.View().Lineage(id)
	return l
}
