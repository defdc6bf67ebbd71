package primary

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// The driver's part in telling slow replicas from dead ones: it passes on what the replicas observe,
// and which calls wait for them. The core decides. See "Slow or dead" in LOAD.md.

// reportProgress tells the core what each replica has observed; mu is held.
func (v *volume) reportProgress() {
	for _, rep := range v.core.Replicas() {
		replica := rep.Handle
		if call := v.seals[rep]; call != nil {
			replica = call.replica
		}
		if replica == nil {
			continue
		}
		if replica.Congested() {
			v.core.Congested(rep)
		}
		v.core.StandsStill(rep, replica.Standstill())
	}
}

// beginStep lets the core watch a call to a replica until end is called. An action may involve
// several replicas, and only its single calls show which one hangs.
func (v *volume) beginStep(rep *core.Replica) (end func()) {
	v.mu.Lock()
	defer v.mu.Unlock()
	began := v.core.BeginStep(rep)
	return func() {
		v.mu.Lock()
		defer v.mu.Unlock()
		v.core.EndStep(rep, began)
	}
}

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
