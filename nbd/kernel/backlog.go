package kernel

import "time"

// The driver logs every expiry of a request's timer, without a rate limit. This file finds the devices
// that need a longer timer; see "The kernel log" in DESIGN.md.

const (
	maxLate    = 10 // late requests that may keep the short timer
	slowAfter  = 3  // samples
	slowMemory = time.Minute
	longTimer  = 30 * time.Second // the driver's own
)

// backlog finds out whether a device works, but needs longer than requestTimer for its queue.
type backlog struct {
	sampled        time.Time
	completed, due uint64    // the requests that had ended by then, and those that had started
	late           int       // samples in a row that have found progress, and many late requests
	slowAt         time.Time // the last such sample of a slow device; zero for another device
}

// sample does not count a standstill, because a failover may follow it, which needs the short timer.
func (b *backlog) sample(n Node, now time.Time) {
	switch {
	case now.Sub(b.sampled) > 2*requestTimer, n.Completed+maxLate >= b.due:
		b.late = 0
	case n.Completed > b.completed:
		if b.late++; b.late >= slowAfter {
			b.slowAt = now
		}
	}
	b.sampled, b.completed, b.due = now, n.Completed, n.Completed+uint64(n.InFlight)
}

// followBacklog updates whether a device is slow. A device stays slow until it is idle, because
// setting the short timer can freeze the queue until every request has ended.
func (m *Manager) followBacklog(r *record, inFlight int) {
	var b backlog
	m.conditions.with(r.Backend(), func(k *memory) { b = k.backlog })
	switch now := time.Now(); {
	case inFlight == 0 && !b.slowAt.IsZero() && now.Sub(b.slowAt) >= slowMemory:
		b = backlog{}
	case inFlight > maxLate && now.Sub(b.sampled) >= requestTimer:
		if n, err := m.cfg.Kernel.Node(r.Index); err == nil { // a scan reports an error
			b.sample(n, now)
		}
	default:
		return
	}
	m.conditions.with(r.Backend(), func(k *memory) {
		if b.slowAt.IsZero() != k.backlog.slowAt.IsZero() {
			k.upToDate = false // its supervisor changes the timer
		}
		k.backlog = b
	})
}

func (c *conditions) slow(r *record) (yes bool) {
	c.with(r.Backend(), func(k *memory) { yes = !k.backlog.slowAt.IsZero() })
	return yes
}
