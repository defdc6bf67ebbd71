package nbd

import (
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

// deviceWrite is the budget, in bytes, for the largest write of a kernel device. Each connection
// may always have one in flight, so that writes waiting for a full disk do not block writes to
// another.
const deviceWrite = 4 << 20

// budget limits the bytes that connections have in flight beyond their own reserves. Sessions
// relayed to this server have a separate budget. Otherwise requests waiting here for another server
// could hold the bytes that its requests need, and deadlock.
type budget struct{ payloads, replies bytePool }

func newBudget(bytes int64) budget {
	return budget{payloads: newPool(bytes / 2), replies: newPool(bytes / 2)}
}

// bytePool is a budget's shared bytes for one direction. Waiters are served in order, so small
// requests do not starve a large one. However, a connection that already holds bytes gets no more
// than remain for others, and is skipped until bytes are returned. A client that does not read its
// replies therefore slows only itself.
type bytePool struct {
	size int64

	mu      sync.Mutex // a leaf lock, acquired after a share's mu
	free    int64
	waiting []claim // at most one per share
}

// claim is a share's request for n bytes of a pool, in addition to those it already holds.
type claim struct {
	s       *share
	n, held int64
}

func newPool(bytes int64) bytePool { return bytePool{size: bytes, free: bytes} }

func (p *bytePool) inUse() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.size - p.free
}

// aside reports whether c is skipped because its share would hold more than is now free. Called
// with mu held.
func (p *bytePool) aside(c claim) bool { return c.held > 0 && c.held+c.n > p.free }

// take grants c its bytes, or queues it and returns false.
func (p *bytePool) take(c claim) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.IndexFunc(p.waiting, func(w claim) bool { return w.s == c.s })
	if i < 0 {
		i = len(p.waiting)
		p.waiting = append(p.waiting, c)
	}
	p.waiting[i] = c
	if p.next() != c.s {
		return false
	}
	p.free -= c.n
	p.waiting = slices.Delete(p.waiting, i, i+1)
	return true
}

// try is take without waiting.
func (p *bytePool) try(c claim) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.n > p.free || p.aside(c) || slices.ContainsFunc(p.waiting, func(w claim) bool { return !p.aside(w) }) {
		return false
	}
	p.free -= c.n
	return true
}

// next returns a waiter whose request can be granted, or nil. Called with mu held.
func (p *bytePool) next() *share {
	for _, c := range p.waiting {
		if !p.aside(c) {
			if c.n > p.free {
				return nil
			}
			return c.s
		}
	}
	return nil
}

// put returns n bytes and wakes the waiters that can proceed. Called without this file's locks.
func (p *bytePool) put(n int64) {
	if n == 0 {
		return
	}
	p.mu.Lock()
	p.free += n
	p.mu.Unlock()
	p.wake()
}

// leave removes s from the queue. The caller must wake the waiters behind it.
func (p *bytePool) leave(s *share) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = slices.DeleteFunc(p.waiting, func(w claim) bool { return w.s == s })
}

// wake wakes the waiters that can proceed. Called without locks.
func (p *bytePool) wake() {
	var last *share
	for {
		p.mu.Lock()
		next := p.next()
		p.mu.Unlock()
		if next == nil || next == last {
			return
		}
		next.mu.Lock()
		next.grant()
		next.mu.Unlock()
		last = next
	}
}

// share is one connection's part of a budget. It owns the first reserve bytes and takes the rest
// from the server's pool, so a connection with small requests never waits for others.
type share struct {
	pool    *bytePool
	limit   int64 // upper bound of used
	reserve int64

	mu      sync.Mutex
	used    int64        // including the reserve
	rates   block.Limits // see fits
	closed  bool
	waiting []*waiter
}

type waiter struct {
	n    int64
	done chan error
}

// beyond returns the part of used that exceeds the reserve and counts against the pool.
func (s *share) beyond(used int64) int64 { return max(0, used-s.reserve) }

// claim returns the pool bytes needed for n more bytes. Called with mu held.
func (s *share) claim(n int64) claim {
	held := s.beyond(s.used)
	return claim{s: s, n: s.beyond(s.used+n) - held, held: held}
}

// fits reports whether the share may grow by a request of n bytes. Under rate limits it holds one
// request, its reserve, or what the limits pass in a second. Called with mu held.
func (s *share) fits(n int64) bool {
	limit := s.limit
	if s.used > 0 && s.rates.Throughput > 0 {
		limit = min(limit, max(s.reserve, s.rates.Throughput))
	}
	if s.used > 0 && s.rates.IOPS > 0 {
		limit = min(limit, max(s.reserve, s.rates.IOPS*n))
	}
	return s.used+n <= limit
}

// setRates changes the rate limits. Waiters notice when bytes are next returned.
func (s *share) setRates(l block.Limits) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rates = l
}

// try takes n bytes if it need not wait.
func (s *share) try(n int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || len(s.waiting) > 0 || !s.fits(n) {
		return false
	}
	if c := s.claim(n); c.n > 0 && !s.pool.try(c) {
		return false
	}
	s.used += n
	return true
}

// take waits for n bytes, in order. It fails with block.ErrShutdown once the share is closed.
func (s *share) take(n int64) error {
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return fmt.Errorf("nbd: the connection is closing: %w", block.ErrShutdown)
	}
	w := &waiter{n: n, done: make(chan error, 1)}
	s.waiting = append(s.waiting, w)
	s.grant()
	s.mu.Unlock()
	s.pool.wake()
	return <-w.done
}

// put gives n bytes back.
func (s *share) put(n int64) {
	s.mu.Lock()
	back := s.beyond(s.used) - s.beyond(s.used-n)
	s.used -= n
	waits := len(s.waiting) > 0
	if waits {
		s.grant()
	}
	s.mu.Unlock()
	s.pool.put(back)
	if waits {
		s.pool.wake()
	}
}

// grant serves waiters in order while bytes are available. Called with mu held. The caller then
// wakes the pool, because s may have left the pool's queue.
func (s *share) grant() {
	for {
		if len(s.waiting) == 0 {
			s.pool.leave(s)
			return
		}
		w := s.waiting[0]
		if !s.fits(w.n) {
			s.pool.leave(s)
			return
		}
		if c := s.claim(w.n); c.n > 0 && !s.pool.take(c) {
			return
		}
		s.used += w.n
		s.waiting = slices.Delete(s.waiting, 0, 1)
		w.done <- nil
	}
}

// close fails all current and future waiters.
func (s *share) close() {
	s.mu.Lock()
	s.closed = true
	for _, w := range s.waiting {
		w.done <- fmt.Errorf("nbd: the connection is closing: %w", block.ErrShutdown)
	}
	s.waiting = nil
	s.pool.leave(s)
	s.mu.Unlock()
	s.pool.wake()
}

// Writes that wait for a rate limit hold payload memory. See "Rate limits" in DESIGN.md.

var _ block.Limitable = (*conn)(nil)

// Limit implements block.Limitable.
func (c *conn) Limit(l block.Limits, overrun func()) {
	switch {
	case !c.timesOut():
		c.payloads.setRates(l)
	case l == block.Limits{}:
		c.overrun.Store(nil)
	default:
		c.overrun.Store(&overrun)
	}
}

// awaitPayload waits for n bytes of payload memory.
func (c *conn) awaitPayload(n int64) error {
	if overrun := c.overrun.Load(); overrun != nil {
		(*overrun)()
	}
	return c.payloads.take(n)
}
