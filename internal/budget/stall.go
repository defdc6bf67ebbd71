package budget

import (
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// This file takes memory back from peers that make no progress. See "Stalled peers" in DESIGN.md.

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
