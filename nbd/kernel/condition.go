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

// The driver logs every expiry of a request's timer, without a rate limit. A backlog finds the devices
// that need a longer timer or a request timeout; see "The kernel log" in DESIGN.md.

const (
	maxLate    = 10 // late requests that may keep the short timer
	slowAfter  = 3  // samples
	slowMemory = time.Minute
	longTimer  = 30 * time.Second // the driver's own

	holdLimit     = 30 * time.Second // of held requests, before a missing metadata answer explains them
	blockedMemory = 10 * time.Second // longer than a reconnect and its metadata query
)

// backlog follows a device's queue while it has more than maxLate requests.
type backlog struct {
	sampled     time.Time
	all, writes Traffic   // at that time
	moved       time.Time // the last sample that found neither the queue nor many writes at a standstill
	late        int       // samples in a row that have found progress, and many late requests
	slowAt      time.Time // the last such sample of a slow device; zero for another device
	blockedAt   time.Time // the last metadata query that has explained why the requests are held
}

func (b backlog) slow() bool { return !b.slowAt.IsZero() }

func (b backlog) current(now time.Time) bool { return now.Sub(b.sampled) <= 2*requestTimer }

// sample does not count a standstill as late, because a failover may follow it, which needs the short
// timer.
func (b *backlog) sample(n Node, now time.Time) {
	progress := n.Completed > b.all.Completed
	if !b.current(now) || progress && (n.Writes.InFlight <= maxLate || n.Writes.Completed > b.writes.Completed) {
		b.moved = now
	}
	switch {
	case !b.current(now), n.Completed+maxLate >= b.all.Completed+uint64(b.all.InFlight):
		b.late = 0
	case progress:
		if b.late++; b.late >= slowAfter {
			b.slowAt = now
		}
	}
	b.sampled, b.all, b.writes = now, n.Traffic, n.Writes
}

// held returns for how long many requests have been at a standstill.
func (b backlog) held(now time.Time) time.Duration {
	if !b.current(now) {
		return 0
	}
	return b.sampled.Sub(b.moved)
}

// blocked reports whether the cluster holds many requests until it has room or a quorum again.
func (b backlog) blocked(now time.Time) bool { return now.Sub(b.blockedAt) < blockedMemory }

// explain takes the outcome of a metadata query. A blocked device also counts as slow: the short timer
// must not return, and freeze the queue, while the server may hold writes again.
func (b *backlog) explain(a Attachment, err error, now time.Time) {
	full, lost := err == nil && a.Full && b.writes.InFlight > maxLate, err != nil && (b.blocked(now) || b.held(now) >= holdLimit)
	if (full || lost) && now.Sub(b.sampled) < blockedMemory {
		b.blockedAt, b.slowAt = now, now
	}
}

// followBacklog samples a device's queue. A device stays slow until it is idle, because setting the
// short timer can freeze the queue until every request has ended.
func (m *Manager) followBacklog(r *record, inFlight int) {
	var change func(*backlog)
	switch b := m.conditions.backlog(r); {
	case inFlight == 0 && b.slow() && time.Since(b.slowAt) >= slowMemory:
		change = func(b *backlog) { *b = backlog{} }
	case inFlight > maxLate && time.Since(b.sampled) >= requestTimer:
		n, err := m.cfg.Kernel.Node(r.Index)
		if err != nil { // a scan reports it
			return
		}
		change = func(b *backlog) { b.sample(n, time.Now()) }
	default:
		return
	}
	m.conditions.with(r.Backend(), func(k *memory) { change(&k.backlog) })
}

func (c *conditions) backlog(r *record) (b backlog) {
	c.with(r.Backend(), func(k *memory) { b = k.backlog })
	return b
}

// slow is true for a slow device of an earlier process too, because its server may hold writes.
func (c *conditions) slow(r *record) (yes bool) {
	c.with(r.Backend(), func(k *memory) {
		if r.Slow && !k.inherited {
			k.backlog.slowAt = time.Now()
		}
		k.inherited, yes = true, r.patient() && k.backlog.slow()
	})
	return yes
}

// blocked is false for an older device, whose request timeout keeps the log quiet anyway.
func (c *conditions) blocked(r *record) bool {
	return r.patient() && !c.stopping.Load() && c.backlog(r).blocked(time.Now())
}

// unblock ends the rule for blocked devices, and returns their volumes.
func (c *conditions) unblock() []block.VolumeID {
	c.stopping.Store(true)
	return c.volumes(func(k *memory) bool { return time.Since(k.backlog.blockedAt) < 2*blockedMemory })
}
