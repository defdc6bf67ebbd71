package primary

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// dormancy is the state of a volume that was closed as idle.
type dormancy uint8

const (
	closedIdle dormancy = iota + 1
	recheckQueued
	recheckStarted
)

// openWith is the open volume that mp describes, after it has learnt mp. If the volume closed for
// idleness just before that, it is opened again.
func (m *Manager) openWith(ctx context.Context, mp Map) (*volume, error) {
	for {
		v, err := m.open(ctx, mp)
		if err != nil {
			return nil, err
		}
		v.event(func(c *Core) {
			c.Learn(mp)
			err = c.Over()
		})
		if !errors.Is(err, core.ErrIdle) {
			return v, nil
		}
		m.retire(v, err) // the ticker may not have got that far
	}
}

// Recheck opens those of the volumes again that this manager closed as idle, a few at a time. Call
// it when a disk of theirs has restarted: it may have lost replicas, which only a seal finds out.
// Returns at once.
func (m *Manager) Recheck(ids []block.VolumeID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		if m.dormant[id] == closedIdle {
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
