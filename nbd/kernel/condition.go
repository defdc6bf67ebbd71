package kernel

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// conditions caches this process's observations of the devices. All of it can be rebuilt.
type conditions struct {
	mu sync.Mutex
	of map[string]*memory // by backend

	stopping atomic.Bool // Run is ending, so no device counts as blocked
}

// memory holds the observations of one device.
type memory struct {
	made      time.Time // when this process created it; zero if it was discovered
	trouble   string    // why the last attempt failed
	nextCheck time.Time // time of the next metadata check
	warned    time.Time // see mayWarn
	upToDate  bool      // no work is needed until the next check
	phase     phase     // the record's phase at the last scan

	route     route
	activity  activity
	backlog   backlog
	inherited bool      // the backlog has taken over the record's Slow
	silent    bool      // its server was found dead since the supervisor last asked
	down      time.Time // when it first needed a reconnect; zero after one has succeeded
	recalled  bool      // the driver has taken its sent requests back since it last got a socket
	served    time.Time // it last made progress, or was connected and idle
}

// with lets f update a device's observations. f must not block.
func (c *conditions) with(backend string, f func(*memory)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.of[backend]
	if m == nil {
		m = &memory{}
		c.of[backend] = m
	}
	f(m)
}

// checkNow makes the metadata check of a volume's devices due now, and reports whether it has any.
func (c *conditions) checkNow(id block.VolumeID) (found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for backend, m := range c.of {
		if i, ours := ParseBackend(backend); ours && i.Volume == id {
			m.nextCheck, found = time.Now(), true
			m.activity.inquire = time.Time{}
		}
	}
	return found
}

// volumes returns the volumes of the devices that match.
func (c *conditions) volumes(match func(*memory) bool) (ids []block.VolumeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for backend, k := range c.of {
		if i, ours := ParseBackend(backend); ours && match(k) {
			ids = append(ids, i.Volume)
		}
	}
	return ids
}

// checkWithin makes a device's metadata check due after at most delay.
func (c *conditions) checkWithin(r *record, delay time.Duration) {
	c.with(r.Backend(), func(m *memory) {
		if latest := time.Now().Add(delay); m.nextCheck.After(latest) {
			m.nextCheck = latest
		}
	})
}

// mayWarn returns true at most once per logAgain for each device.
func (c *conditions) mayWarn(r *record) (yes bool) {
	c.with(r.Backend(), func(m *memory) {
		if yes = time.Since(m.warned) >= logAgain; yes {
			m.warned = time.Now()
		}
	})
	return yes
}

// outage returns for how long this process has been trying to reconnect a device.
func (c *conditions) outage(r *record) (length time.Duration) {
	c.with(r.Backend(), func(m *memory) {
		if m.down.IsZero() {
			m.down = time.Now()
		}
		length = time.Since(m.down)
	})
	return length
}

// silent returns and clears the flag by which observe reports a dead server.
func (c *conditions) silent(r *record) (yes bool) {
	c.with(r.Backend(), func(m *memory) { yes, m.silent = m.silent, false })
	return yes
}

// prune forgets devices that are missing from a listing, unless they were created after it.
func (c *conditions) prune(present map[string]bool, listed time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for b, m := range c.of {
		if !present[b] && m.made.Before(listed) {
			delete(c.of, b)
		}
	}
}

// condition returns a device's condition without a netlink call to the driver or contacting a
// server.
func (m *Manager) condition(n Node, r *record) Condition {
	now := Condition{Health: Waiting}
	m.conditions.with(n.Backend, func(k *memory) {
		switch {
		case r != nil && r.Index == n.Index && r.Phase == phaseEnding && r.Refused != "":
			now.Health, now.Reason = Refused, r.Refused
		case r != nil && (r.Index != n.Index || r.Phase == phaseEnding):
			now.Health, now.Reason = Zombie, "it was detached but is still open"
		case r == nil:
			now.Reason = "its state file is lost, so its connections cannot be identified"
		case r.Phase != phaseMoving && m.alive(r):
			now.Health = Connected
		default:
			now.Reason = "its connections are closed"
		}
		if now.Health == Waiting && k.trouble != "" {
			now.Reason = k.trouble
		}
	})
	return now
}
