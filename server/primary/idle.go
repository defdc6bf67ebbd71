package primary

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// dormancy is the state of a volume that was closed as idle.
type dormancy uint8

const (
	closedIdle dormancy = iota + 1
	recheckQueued
	recheckStarted
)

// openWith opens the volume that mp describes and passes mp to its core. If the volume has just
// closed as idle, it is opened again.
func (m *Manager) openWith(ctx context.Context, mp core.Map) (*volume, error) {
	for {
		v, err := m.open(ctx, mp)
		if err != nil {
			return nil, err
		}
		v.event(func(c *core.Core) {
			c.Learn(mp)
			err = c.Over()
		})
		if !errors.Is(err, core.ErrIdle) {
			return v, nil
		}
		m.retire(v, err) // the ticker may not have got that far
	}
}

// Recheck reopens, a few at a time, those of the volumes that this manager closed as idle. Call it
// when one of their disks has restarted: it may have lost replicas, which only a seal detects. It
// does not block.
func (m *Manager) Recheck(ids []block.VolumeID) {
	m.queueRechecks(ids, func(id block.VolumeID) bool { return m.dormant[id] == closedIdle })
}

// Examine is like Recheck, but includes volumes that this manager has never opened. Call it when
// some of their replicas are known to be damaged.
func (m *Manager) Examine(ids []block.VolumeID) {
	m.queueRechecks(ids, func(id block.VolumeID) bool { return m.volumes[id] == nil && m.dormant[id] < recheckQueued })
}

// CheckReplicas is Examine for a disk that has reported bad blocks. In addition, the volumes that
// are open ask that disk where the blocks are, and repair them. It does not block.
func (m *Manager) CheckReplicas(disk block.DiskID, ids []block.VolumeID) {
	m.Examine(ids)
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		if o := m.volumes[id]; o != nil && o.v != nil && !m.closed {
			v := o.v
			m.wg.Go(func() { v.event(func(c *core.Core) { c.CheckReplica(disk) }) })
		}
	}
}

// queueRechecks calls due with mu held.
func (m *Manager) queueRechecks(ids []block.VolumeID, due func(block.VolumeID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		if due(id) {
			m.dormant[id] = recheckQueued
			m.toRecheck = append(m.toRecheck, id)
		}
	}
}

// recheckNext starts one recheck, if any is due; mu is held. One per tick keeps about 150 volumes
// open at a time.
func (m *Manager) recheckNext() {
	if len(m.toRecheck) == 0 {
		m.toRecheck = nil
		return
	}
	id := m.toRecheck[0]
	m.toRecheck = m.toRecheck[1:]
	if m.dormant[id] == recheckQueued {
		m.dormant[id] = recheckStarted
		m.check(id)
	}
}

// recheckDue reports whether Recheck asked for a closed volume. One that was deleted or granted to
// another node is forgotten.
func (m *Manager) recheckDue(id block.VolumeID, ours bool) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !ours {
		delete(m.dormant, id)
	}
	return m.dormant[id] == recheckStarted
}
