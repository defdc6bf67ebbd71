package adapt

import "github.com/gabion-storage/gabion/internal/block"

// LogsSnapshots implements replica.SnapshotRegistry.
func (r LocalRegistry) LogsSnapshots() bool { return true }

// Lineage implements replica.SnapshotRegistry.
func (r LocalRegistry) Lineage(id block.VolumeID) block.Lineage {
	l, _ := r.View().Lineage(id)
	return l
}
