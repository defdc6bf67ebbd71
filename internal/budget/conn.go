package budget

import (
	"cmp"
	"math"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Options describe a connection.
type Options struct {
	Source Source
	Volume string
	Disk   string // of a link
	// Limit bounds the connection's bytes in each direction; 0 means no bound of its own.
	Limit int64
	// Hurried means that the connection is lost if a payload waits for long.
	Hurried bool
	// Done is closed when the connection begins to end. It then gets no more memory.
	Done <-chan struct{}
	// Socket shows whether the peer takes replies; nil if only Sending does.
	Socket syscall.RawConn
	// Evict ends the connection, because its peer has stalled while others need its memory.
	Evict func()
}

// Conn is a connection's access to a budget.
type Conn struct {
	Payloads, Replies Share
	// The connection reports when it waits for the rest of a payload, or for room in its socket.
	Receiving, Sending Stall

	budget  *Budget
	options Options
}

// Join registers a connection. Leave must follow.
func (b *Budget) Join(o Options) *Conn {
	c := &Conn{budget: b, options: o}
	b.mu.Lock()
	defer b.mu.Unlock()
	for d, s := range c.shares() {
		s.account = b.open(accountKey{groupKey{o.Source, direction(d), o.Disk}, o.Volume})
		s.limit, s.done = cmp.Or(o.Limit, math.MaxInt64), o.Done
	}
	c.Payloads.hurried = o.Hurried
	if in, out := c.Payloads.account.group, c.Replies.account.group; o.Source == Link {
		in.other, out.other = out, in
	}
	b.conns[c] = struct{}{}
	return c
}

// Retire keeps the grants of a connection that has ended from delaying the later requests of its
// volume, because they may be stuck in a disk that those do not use. Call it at most once.
func (c *Conn) Retire() {
	b := c.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, s := range c.shares() {
		a := s.account
		a.mu.Lock()
		s.retired = true
		a.retired += s.held.borrowed()
		a.mu.Unlock()
		b.serve(a)
	}
}

// Leave unregisters a connection that has released all its grants. Its socket is not used afterwards.
func (c *Conn) Leave() {
	b := c.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, s := range c.shares() {
		b.close(s.account)
	}
	delete(b.conns, c)
}

func (c *Conn) shares() [directions]*Share {
	return [directions]*Share{payloads: &c.Payloads, replies: &c.Replies}
}

// Share is a connection's memory in one direction.
type Share struct {
	account *account
	limit   int64
	hurried bool
	done    <-chan struct{}

	// Changed with the account's mu held.
	held    held
	retired bool
	waiters atomic.Int32
}

// Grant is memory that a request holds. The zero value holds none.
type Grant struct {
	share *Share
	n     int64
	from  origin
}

// Try takes n bytes if it need not wait.
func (s *Share) Try(n int64) (Grant, bool) {
	if s.ended() {
		return Grant{}, false
	}
	a := s.account
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case s.waiters.Load() > 0 || !s.fits(n):
		return Grant{}, false
	case s.guarantees(n):
		return s.grant(guaranteed, n), true
	case len(a.waiters) == 0 && a.held[shared]+n <= a.lent:
		return s.grant(shared, n), true
	}
	a.mu.Unlock()
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	a.mu.Lock()
	if s.fits(n) && (s.hurries(n) || !a.hasTurnPending()) {
		if from, ok := b.lend(s, n); ok {
			return s.grant(from, n), true
		}
	}
	return Grant{}, false
}

// Take waits for n bytes. It fails only if the connection ends.
func (s *Share) Take(n int64) (Grant, bool) {
	if g, ok := s.Try(n); ok || s.ended() {
		return g, ok
	}
	b, w := s.account.budget, &waiter{share: s, n: n, granted: make(chan Grant, 1)}
	b.enqueue(w)
	select {
	case g := <-w.granted:
		return g, true
	case <-s.done:
	}
	if b.withdraw(w) {
		return Grant{}, false
	}
	return <-w.granted, true
}

func (s *Share) ended() bool {
	select {
	case <-s.done:
		return true
	default:
		return false
	}
}

// fits reports whether the connection's limit allows n more bytes. Like the next four methods, it is
// called with the account's mu held.
func (s *Share) fits(n int64) bool { return s.held.total()+n <= s.limit }

// guarantees reports whether the account's guarantee has n bytes for this connection. Half is left
// to the others, such as the link of a new primary beside that of a dead one.
func (s *Share) guarantees(n int64) bool {
	return s.held[guaranteed]+n <= guarantee/2 && s.account.held[guaranteed]+n <= guarantee
}

// hurries reports whether a request qualifies for the rule of that name, and may pass waiters.
func (s *Share) hurries(n int64) bool { return s.hurried && s.held.borrowed()+n <= hurryBytes }

func (s *Share) grant(from origin, n int64) Grant {
	s.count(from, n)
	return Grant{share: s, n: n, from: from}
}

// count adds n to the bytes held.
func (s *Share) count(from origin, n int64) {
	s.held[from] += n
	s.account.held[from] += n
	if s.retired && from != guaranteed {
		s.account.retired += n
	}
}

// Release returns the memory, and makes g the zero value.
func (g *Grant) Release() { g.release(true) }

// Cancel is Release for memory that was not used, which is no sign of progress.
func (g *Grant) Cancel() { g.release(false) }

func (g *Grant) release(used bool) {
	s, n, from := g.share, g.n, g.from
	if s == nil {
		return
	}
	*g = Grant{}
	a := s.account
	a.mu.Lock()
	s.count(from, -n)
	if used && from != guaranteed && !s.ended() { // dropped requests are no progress
		a.drained.bytes += n
	}
	settle := from == inLane || len(a.waiters) > 0 || a.spare() > 0
	a.mu.Unlock()
	if settle {
		a.budget.settle(a, from)
	}
}

// The budget takes memory back from peers that make no progress. See "Stalled peers" in DESIGN.md.

const (
	checkTime = 500 * time.Millisecond
	// stallChecks counts checks instead of elapsed time, so that a suspended process does not blame
	// its peers.
	stallChecks = 10
	// flowTime is how long returned memory counts as a sign of progress.
	flowTime = time.Second
)

// Stall records that a connection waits for its peer.
type Stall struct {
	age   atomic.Int32 // 0 unless it waits; then 1, and one more for each check
	taken uint64       // see takenBy; guarded by the budget's mu
}

// Begin starts a wait, or restarts it after progress.
func (s *Stall) Begin() { s.age.Store(1) }

// End ends the wait, if there is one.
func (s *Stall) End() { s.age.Store(0) }

// check returns how many checks in a row have found the wait without progress.
func (s *Stall) check(socket syscall.RawConn) int32 {
	age := s.age.Load()
	if age == 0 {
		return 0
	}
	next := age + 1
	if taken := takenBy(socket); taken != s.taken {
		s.taken, next = taken, 1
	}
	if !s.age.CompareAndSwap(age, next) {
		return 0
	}
	return next - 1
}

// takenBy returns a number that changes when a socket's peer takes data.
func takenBy(socket syscall.RawConn) (mark uint64) {
	if socket == nil {
		return 0
	}
	_ = socket.Control(func(fd uintptr) { // a closed connection ends by itself
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			mark = info.Bytes_acked
		} else if unsent, err := unix.IoctlGetInt(int(fd), unix.SIOCOUTQ); err == nil {
			mark = uint64(unsent)
		}
	})
	return mark
}

// scheduleCheck keeps the checks running while requests wait. Called with mu held.
func (b *Budget) scheduleCheck() {
	if b.checking || len(b.waiting) == 0 {
		return
	}
	b.checking = true
	time.AfterFunc(checkTime, func() {
		for _, c := range b.check() {
			c.options.Evict()
		}
	})
}

// check returns the connections to evict.
func (b *Budget) check() (evict []*Conn) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.checks++
	for _, a := range b.waiting {
		a.mu.Lock()
		for _, w := range a.waiters {
			if w.share.held.borrowed() == 0 {
				a.awaited().starved = b.checks
			}
		}
		a.mu.Unlock()
	}
	for c := range b.conns {
		age := c.Receiving.check(nil)
		if c.options.Source != Relayed { // a relay takes replies only as fast as its client does
			age = max(age, c.Sending.check(c.options.Socket))
		}
		for _, s := range c.shares() {
			if age == 0 || !s.starves() {
				continue
			}
			b.moves(s.account)
			if age >= stallChecks {
				evict = append(evict, c)
				break
			}
		}
	}
	b.checking = false
	b.scheduleCheck()
	return evict
}

// starves reports whether the share holds memory that a starved connection needs. Called during a
// check.
func (s *Share) starves() bool {
	a, b := s.account, s.account.budget
	a.mu.Lock()
	defer a.mu.Unlock()
	return s.held.borrowed() > 0 && max(a.starved, a.group.starved, b.pool.starved) == b.checks
}

// Flowing reports whether the connection waits for memory that is being returned.
func (c *Conn) Flowing() bool { return c.Payloads.flowing() || c.Replies.flowing() }

func (s *Share) flowing() bool {
	if s.waiters.Load() == 0 {
		return false
	}
	a := s.account
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.awaited().moved) <= flowTime
}
