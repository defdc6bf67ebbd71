package kernel

import "time"

// The driver logs every expiry of a request's timer, without a rate limit. This file gives a device
// with many late requests a longer timer; see "The kernel log" in DESIGN.md.

const (
	maxLate    = 10               // late requests that may keep the short timer
	slowTimer  = 13 * time.Second // the driver's 128 requests then expire less than ten times a second
	slowAfter  = 3                // samples
	slowMemory = time.Minute
)

// backlog finds out whether a device works, but needs longer than requestTimer for its queue.
type backlog struct {
	sampled        time.Time
	completed, due uint64 // the requests that had ended by then, and those that had started
	late           int    // samples in a row that have found progress, and many late requests
	slowUntil      time.Time
}

// sample reports whether the device has just become slow. A standstill does not count, because a
// failover may follow it, which needs the short timer.
func (b *backlog) sample(n Node, now time.Time) (becameSlow bool) {
	switch {
	case now.Sub(b.sampled) > 2*requestTimer, n.Completed+maxLate >= b.due:
		b.late = 0
	case n.Completed > b.completed:
		if b.late++; b.late >= slowAfter {
			becameSlow, b.slowUntil = now.After(b.slowUntil), now.Add(slowMemory)
		}
	}
	b.sampled, b.completed, b.due = now, n.Completed, n.Completed+uint64(n.InFlight)
	return becameSlow
}

// measureBacklog samples a device with a deep queue, at most once in requestTimer.
func (m *Manager) measureBacklog(r *record) {
	due := false
	m.conditions.with(r.Backend(), func(k *memory) { due = time.Since(k.backlog.sampled) >= requestTimer })
	if !due {
		return
	}
	if n, err := m.cfg.Kernel.Node(r.Index); err == nil { // a scan reports an error
		m.conditions.with(r.Backend(), func(k *memory) {
			if k.backlog.sample(n, time.Now()) {
				k.nextCheck = time.Now() // its supervisor sets the timer
			}
		})
	}
}

// timer returns the timer that a patient device's new requests should get.
func (m *Manager) timer(r *record) time.Duration {
	timer := requestTimer
	m.conditions.with(r.Backend(), func(k *memory) {
		if time.Now().Before(k.backlog.slowUntil) {
			timer = slowTimer
		}
	})
	return timer
}
