package primary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// idleBeforeClose is how long a volume stays open without work, so that a detach followed by an
// attach does not cost a grant.
const idleBeforeClose = 5 * time.Second

// dormancy is the state of a volume that was closed as idle.
type dormancy uint8

const (
	closedIdle dormancy = iota + 1
	recheckQueued
	recheckStarted
)

var errIdle = fmt.Errorf("%w: the volume was closed because it is idle", block.ErrUnavailable)

// CloseIfIdle retires a core that has had nothing to do for a while. Call it after each Tick.
func (c *Core) CloseIfIdle() {
	switch {
	case !c.unused():
		c.usedAt = c.now
	case c.now-c.usedAt >= idleBeforeClose && !c.reads.running && !slices.ContainsFunc(c.copies, c.dirty):
		c.end(errIdle)
	}
}

// unused reports whether no client can connect and no background work is due. An attachment keeps
// the volume open even without a connection: only this core knows which of its sessions are stale.
func (c *Core) unused() bool {
	return c.over == nil && c.handover == notBegun && c.serving && len(c.attachments) == 0 &&
		c.cmd == nil && max(c.wantedSize, c.info.WantedSize) == c.info.Size && c.equal() &&
		c.births.phase == birthIdle && c.moving.phase == moveIdle && !c.moving.due &&
		c.cutting.phase == cutIdle && len(c.cutting.wanted) == 0 &&
		!slices.ContainsFunc(c.copies, needsPrimary)
}

// needsPrimary reports whether a replica has to be resynced, moved or cleaned up. A former
// replica on a lost disk does not: the map reopens the volume when the disk returns.
func needsPrimary(cp *Copy) bool {
	switch {
	case cp.leftover && cp.membership.Moved > 0:
		return true
	case !cp.recorded || cp.runs == 0 && cp.state <= copySealing:
		return false
	case cp.runs > 0 && (!cp.isMember() || !isComplete(cp)):
		return true
	}
	return !cp.settled() || cp.membership.Moved > 0
}

// dirty reports whether a replica may still have dirty bits. Closing waits for them to be cleared,
// or a later reboot would raise the cache epoch.
func (c *Core) dirty(cp *Copy) bool {
	return cp.counts() && (cp.busy > 0 || !cp.clearedAll || !cp.cleared.reached(c.sequence))
}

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
		if !errors.Is(err, errIdle) {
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
