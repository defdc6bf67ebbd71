package loop

import (
	"errors"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Member reads a descriptor in a loop.
type Member interface {
	// Turn handles the input that needs no waiting. It may be called without input. If it returns false,
	// the loop gives the descriptor back to its owner.
	Turn(in *Round) (stays bool)
}

// Seat lends the reading of a descriptor to a loop. The zero value is ready to use. One goroutine at a
// time, the owner, may call Lend, Join and Leave.
type Seat struct {
	joined *poller // owned by the owner
	token  int32

	mu     sync.Mutex // held during a turn
	poller *poller    // nil unless the descriptor is lent
	source syscall.RawConn
	member Member
	wake   *time.Timer // ends Lend
}

// Lend lets a loop read the descriptor until a turn returns false, or done is closed. If the system lacks
// the resources, Lend returns at once.
func (s *Seat) Lend(l *Loop, source syscall.RawConn, m Member, done <-chan struct{}) {
	if s.Join(l, source, m) != nil {
		return
	}
	defer s.Leave()
	select {
	case <-s.wake.C:
	case <-done:
	}
}

// Join makes a descriptor a member. After success, Leave must follow.
func (s *Seat) Join(l *Loop, source syscall.RawConn, m Member) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.joined, s.token, err = l.add(s); err != nil {
		return err
	}
	s.poller, s.source, s.member, s.wake = s.joined, source, m, time.NewTimer(time.Hour)
	s.wake.Stop()
	if err = s.control(unix.EPOLL_CTL_ADD); err != nil {
		s.poller = nil
		s.joined.remove(s.token)
	}
	return err
}

// Leave returns when the member's last turn has ended.
func (s *Seat) Leave() {
	s.mu.Lock()
	s.end()
	s.mu.Unlock()
	s.joined.remove(s.token)
}

// Lent reports whether a loop reads the descriptor.
func (s *Seat) Lent() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.poller != nil
}

// EndAfter ends Lend after a time, unless Stay is called first. Only a turn may call the two.
func (s *Seat) EndAfter(d time.Duration) { s.wake.Reset(d) }

// Stay undoes EndAfter.
func (s *Seat) Stay() { s.wake.Stop() }

func (s *Seat) control(op int) (err error) {
	closed := s.source.Control(func(fd uintptr) { err = s.poller.epoll.Control(op, int(fd), unix.EPOLLIN, s.token) })
	return errors.Join(closed, err)
}

// end stops the turns. Called with mu held.
func (s *Seat) end() {
	if s.poller != nil {
		_ = s.control(unix.EPOLL_CTL_DEL) // fails only for a closed descriptor, which the kernel removes
		s.poller = nil
		s.wake.Reset(0)
	}
}

func (s *Seat) turn(p *poller, in *Round) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.poller == p && !s.member.Turn(in) {
		s.end()
	}
}
