package budget

import (
	"slices"
	"sync"
	"time"
)

const (
	guarantee  = 64 << 10  // bytes that each account owns, outside the budget
	step       = 64 << 10  // accounts borrow multiples of it
	turnBytes  = 256 << 10 // small requests of this size together count as one
	hurryBytes = 4 << 20   // of payloads, for each connection that is Hurried
)

func roundUp(n int64) int64 { return (n + step - 1) / step * step }

// origin is the part of the memory that a Grant comes from.
type origin uint8

const (
	guaranteed origin = iota
	shared
	inLane
	origins
)

// held counts granted bytes by their origin.
type held [origins]int64

func (h *held) total() int64 { return h[guaranteed] + h[shared] + h[inLane] }

// borrowed returns the bytes beyond the guarantee.
func (h *held) borrowed() int64 { return h[shared] + h[inLane] }

type accountKey struct {
	groupKey
	volume string
}

// account is a volume's memory in one group.
type account struct {
	budget *Budget
	key    accountKey
	group  *group

	// Guarded by the budget's mu. Changes of lent hold mu too, so either lock allows reading it.
	pool
	users  int
	queued bool // in the budget's waiting

	mu sync.Mutex
	held
	retired int64 // the borrowed bytes of retired connections
	drained meter
	waiters []*waiter // changes hold the budget's mu too
}

// waiter is a request that waits for n bytes.
type waiter struct {
	share   *Share
	n       int64
	granted chan Grant // capacity 1
}

// spare returns the borrowed bytes that the account must give back. It keeps a few while it is in
// use, so that small requests need not ask the budget. Called with mu held.
func (a *account) spare() int64 {
	if a.total() > 0 && a.lent-a.held[shared] < 2*step {
		return 0
	}
	return a.lent - roundUp(a.held[shared])
}

// active returns the borrowed bytes that count against the account's next request. The cap keeps a
// volume that reconnects to a hung disk from filling its group. Called with mu held.
func (a *account) active() int64 { return a.borrowed() - min(a.retired, a.budget.flow) }

// hasTurnPending reports whether a waiter needs more than its own connection's progress, so that
// new requests must queue behind it. Called with mu held.
func (a *account) hasTurnPending() bool {
	return slices.ContainsFunc(a.waiters, func(w *waiter) bool { return w.share.fits(w.n) })
}

// awaited returns the pool in which an account's waiters need room. Called with both locks held.
func (a *account) awaited() *pool {
	switch {
	case a.active() > 0:
		return &a.pool
	case a.group.full():
		return &a.group.pool
	}
	return &a.budget.pool
}

// meter measures how fast an account returns memory. Counting reads no clock.
type meter struct {
	since         time.Time
	bytes, before int64 // after that time, and in the second before it
}

// lastSecond estimates the bytes of the last second. After a pause in the calls it starts from 0.
func (m *meter) lastSecond() int64 {
	now := time.Now()
	switch age := now.Sub(m.since); {
	case age >= 2*time.Second:
		*m = meter{since: now}
	case age >= time.Second:
		*m = meter{since: now, before: int64(float64(m.bytes) / age.Seconds())}
	}
	return max(m.bytes, m.before)
}
