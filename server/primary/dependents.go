package primary

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Dependents returns the open volumes whose requests may wait for a disk: they use a replica on it,
// or are sealing one, even if the metadata does not name it yet.
func (m *Manager) Dependents(disk block.DiskID) (ids []block.VolumeID) {
	for _, v := range m.openVolumes() {
		v.mu.Lock()
		if slices.ContainsFunc(v.core.Replicas(), func(rep *core.Replica) bool { return rep.Disk == disk && rep.MayDelay() }) {
			ids = append(ids, v.id)
		}
		v.mu.Unlock()
	}
	return ids
}
