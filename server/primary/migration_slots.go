package primary

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

// maxSnapshotsPerTarget keeps snapshots that yield on one disk from holding all of a server's slots.
const maxSnapshotsPerTarget = 2

// migrationSlots are the semaphores that one migration must hold, in the order of taking them.
type migrationSlots []chan struct{}

// take waits for each slot until ctx ends, and returns those that it got.
func (s migrationSlots) take(ctx context.Context) migrationSlots {
	for i, slots := range s {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return s[:i]
		}
	}
	return s
}

func (s migrationSlots) free() {
	for _, slots := range s {
		<-slots
	}
}

// slotsFor returns the slots that limit the migration of an extent group. Rebuilds have their own, so
// that they do not queue behind balancing, nor those of live volumes behind those of snapshots.
func (v *volume) slotsFor(group block.GroupIndex) migrationSlots {
	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case !v.core.Degraded(group):
		return migrationSlots{v.m.migrations}
	case v.core.RebuildYields(group):
		return v.m.snapshotSlots(v.core.PlannedTarget())
	}
	return migrationSlots{v.m.rebuilds}
}

func (m *Manager) snapshotSlots(to block.DiskID) migrationSlots {
	onTarget := m.pacer.snapshotSlots.of(to, func() chan struct{} { return make(chan struct{}, maxSnapshotsPerTarget) })
	return migrationSlots{onTarget, m.snapshotRebuilds}
}
