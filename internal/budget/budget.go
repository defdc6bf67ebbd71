// Package budget bounds the memory of a server's requests in flight, and shares it among volumes so
// that none can hold up another. See DESIGN.md.
package budget

import (
	"slices"
	"sync"
	"time"
)

// The range of a server's budget, in bytes.
const (
	Minimum = 128 << 20
	Default = 512 << 20
)

// Source is where a connection's requests come from.
type Source int

// The sources.
const (
	Direct  Source = iota // an NBD client
	Relayed               // an NBD session that another server relays
	Link                  // a primary on another server
	sources
)

type direction int

const (
	payloads direction = iota
	replies
	directions
)

// Budget is the memory of one server. It is safe for concurrent use.
type Budget struct {
	size int64
	// The most shared memory in use under the rules of these names, and altogether.
	plenty, flow, hurry, shared int64

	mu       sync.Mutex // acquired before an account's
	pool     pool
	lanes    [sources][directions]bool // occupied
	groups   map[groupKey]*group
	accounts map[accountKey]*account
	conns    map[*Conn]struct{}
	waiting  []*account // those with waiters, in the order of their turns
	checks   uint64     // for stalled peers, so far
	checking bool       // the next one is scheduled
}

// pool is the shared memory of a budget, a group or an account. The budget's mu guards it.
type pool struct {
	lent    int64
	moved   time.Time // when some was last returned
	starved uint64    // the last check at which a starved connection needed it
}

type groupKey struct {
	source    Source
	direction direction
	disk      string
}

// group is the accounts of one class that wait for the same disk.
type group struct {
	pool
	limit    int64
	accounts int
	// The two groups of a disk share their limit, but neither is full below the floor.
	other *group
	floor int64
}

func (g *group) full() bool {
	if g.other != nil {
		return g.lent >= max(g.limit-g.other.lent, g.floor)
	}
	return g.lent >= g.limit
}

// New returns a budget of size bytes, at least Minimum.
func New(size int64) *Budget {
	// By default, plenty exceeds a connection's 128 MiB, so a discard passes writes that wait for space.
	plenty := size/4 + 16<<20
	flow := plenty + size/8
	return &Budget{
		size: size, plenty: plenty, flow: flow, hurry: flow + size/32, shared: size / 16 * 10,
		groups: map[groupKey]*group{}, accounts: map[accountKey]*account{}, conns: map[*Conn]struct{}{},
	}
}

// Size returns the argument of New.
func (b *Budget) Size() int64 { return b.size }

// Usage describes the requests of one source.
type Usage struct {
	Payloads, Replies int64 // bytes held
	Waiting           int   // requests that wait for memory
}

// Usage may be called at any time.
func (b *Budget) Usage(of ...Source) (u Usage) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for key, a := range b.accounts {
		if !slices.Contains(of, key.source) {
			continue
		}
		a.mu.Lock()
		if key.direction == payloads {
			u.Payloads += a.total()
		} else {
			u.Replies += a.total()
		}
		u.Waiting += len(a.waiters)
		a.mu.Unlock()
	}
	return u
}

// open returns an account with one more user. Called with mu held.
func (b *Budget) open(key accountKey) *account {
	a := b.accounts[key]
	if a == nil {
		g := b.groups[key.groupKey]
		if g == nil {
			g = &group{limit: b.shared - b.size/16}
			if key.source == Link {
				g.limit, g.floor = b.plenty+b.size/16, b.size/32
			}
			b.groups[key.groupKey] = g
		}
		g.accounts++
		a = &account{budget: b, key: key, group: g}
		b.accounts[key] = a
	}
	a.users++
	return a
}

// close undoes open. An account that still holds memory stays visible in Usage. Called with mu held.
func (b *Budget) close(a *account) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.users--; a.users > 0 || a.total() > 0 {
		return
	}
	delete(b.accounts, a.key)
	if a.group.accounts--; a.group.accounts == 0 {
		delete(b.groups, a.key.groupKey)
	}
}

// lend finds n bytes for a share beyond the guarantee; see "Who gets memory" in DESIGN.md. Called
// with both locks held.
func (b *Budget) lend(s *Share, n int64) (from origin, ok bool) {
	a := s.account
	bare, need := a.active() == 0, a.active()+n
	more := roundUp(a.held[shared]+n) - a.lent
	lane := &b.lanes[a.key.source][a.key.direction]
	switch total := b.pool.lent + more; {
	case more <= 0:
		return shared, true
	case a.group.full():
		return 0, false
	case total <= b.plenty:
	case total <= b.flow && need <= min(a.drained.lastSecond(), b.size/32):
	case total <= b.hurry && s.hurries(n):
	case total+3*more <= b.shared && (bare || need <= turnBytes): // leaves room for smaller requests
	case bare && !*lane:
		*lane = true
		return inLane, true
	default:
		return 0, false
	}
	b.charge(a, more)
	return shared, true
}

// charge lends an account n more bytes, or takes some back. Called with both locks held.
func (b *Budget) charge(a *account, n int64) {
	a.lent += n
	a.group.lent += n
	b.pool.lent += n
}

// moves records that memory of an account is being returned. Called with mu held.
func (b *Budget) moves(a *account) {
	now := time.Now()
	a.moved, a.group.moved, b.pool.moved = now, now, now
}

// settle takes back what an account no longer needs after a release, and serves the waiters that
// can now proceed. Called without locks.
func (b *Budget) settle(a *account, from origin) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if from != guaranteed {
		b.moves(a)
	}
	if from == inLane {
		b.lanes[a.key.source][a.key.direction] = false
	}
	a.mu.Lock()
	spare := a.spare()
	b.charge(a, -spare)
	a.mu.Unlock()
	if spare > 0 || from == inLane {
		b.serveAll()
	} else {
		b.serve(a)
	}
}

// serveAll gives the waiting accounts turns until none can proceed. Called with mu held.
func (b *Budget) serveAll() {
	for i := 0; i < len(b.waiting); {
		if !b.turn(b.waiting[i]) { // otherwise it has left this place
			i++
		}
	}
}

// serve gives one account turns until it cannot proceed. Called with mu held.
func (b *Budget) serve(a *account) {
	for b.turn(a) {
	}
}

// turn serves an account's waiters, of which one may get more than the guarantee. It reports whether
// the account has left its place in the queue, for the end or for good. Called with mu held.
func (b *Budget) turn(a *account) (left bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.queued {
		return false
	}
	asked, served := false, false
	a.waiters = slices.DeleteFunc(a.waiters, func(w *waiter) bool {
		if !w.share.fits(w.n) {
			return false
		}
		from, ok := guaranteed, w.share.guarantees(w.n)
		if !ok && (!asked || !served && w.share.hurries(w.n)) {
			from, ok = b.lend(w.share, w.n)
			asked, served = true, ok
		}
		if ok {
			w.share.waiters.Add(-1)
			w.granted <- w.share.grant(from, w.n)
		}
		return ok
	})
	if !served && len(a.waiters) > 0 {
		return false
	}
	i := slices.Index(b.waiting, a)
	b.waiting = slices.Delete(b.waiting, i, i+1)
	if a.queued = len(a.waiters) > 0; a.queued {
		b.waiting = append(b.waiting, a)
	}
	return true
}

// enqueue adds a waiter, which may be served at once.
func (b *Budget) enqueue(w *waiter) {
	a := w.share.account
	b.mu.Lock()
	defer b.mu.Unlock()
	a.mu.Lock()
	a.waiters = append(a.waiters, w)
	w.share.waiters.Add(1)
	if !a.queued {
		a.queued, b.waiting = true, append(b.waiting, a)
	}
	a.mu.Unlock()
	b.serve(a)
	b.scheduleCheck()
}

// withdraw removes a waiter, unless it has been served.
func (b *Budget) withdraw(w *waiter) (removed bool) {
	a := w.share.account
	b.mu.Lock()
	defer b.mu.Unlock()
	a.mu.Lock()
	i := slices.Index(a.waiters, w)
	if i >= 0 {
		a.waiters = slices.Delete(a.waiters, i, i+1)
		w.share.waiters.Add(-1)
	}
	a.mu.Unlock()
	b.serve(a)
	return i >= 0
}
