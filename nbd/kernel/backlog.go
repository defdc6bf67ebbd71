package kernel

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The driver logs every expiry of a request's timer, without a rate limit. This file finds the devices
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
