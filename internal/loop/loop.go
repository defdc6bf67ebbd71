package loop

import (
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/epoll"
	"github.com/gabion-storage/gabion/internal/stall"
)

// maxRound limits the members in a round, and so the delay of the first one's requests.
const maxRound = 64

// Loop is a share of a server's sockets. It has a goroutine only while it has members.
type Loop struct {
	set *Set

	mu     sync.Mutex
	poller *poller // nil without members
}

// add registers a seat, and returns its token. The first seat starts the poller.
func (l *Loop) add(s *Seat) (*poller, int32, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.poller == nil {
		p := &poller{loop: l, seats: map[int32]*Seat{}, idle: true}
		if err := p.epoll.Open(); err != nil {
			return nil, 0, err
		}
		l.poller = p
		go p.run()
	}
	p := l.poller
	for p.seats[p.token] != nil {
		p.token++
	}
	p.seats[p.token] = s
	return p, p.token, nil
}

// poller is the state of a loop with members.
type poller struct {
	loop   *Loop
	epoll  epoll.Set
	relief stall.Relief

	// Guarded by the loop's mu. A descriptor could not be the key, because a member may close its own.
	seats map[int32]*Seat
	token int32

	// Owned by the current runner.
	polledAt time.Duration // when the last poll began
	idle     bool          // that poll found no input
}

// remove undoes add. The last seat stops the poller.
func (p *poller) remove(token int32) {
	p.loop.mu.Lock()
	delete(p.seats, token)
	last := len(p.seats) == 0
	if last {
		p.loop.poller = nil
	}
	p.loop.mu.Unlock()
	if last {
		_ = p.epoll.Close() // waits for the current poll, which takes mu
	}
}

// runner is one goroutine's time as the loop.
type runner struct {
	*poller
	round    Round
	events   []unix.EpollEvent
	ready    []*Seat
	replace  func() // handOver, stored so that passing it does not allocate
	replaced bool
}

// run runs rounds until the last member has left, or another goroutine has taken over. That one finds
// the unserved members in its own first poll.
func (p *poller) run() {
	r := &runner{poller: p}
	r.round, r.replace = Round{Loop: p.loop, runner: r}, r.handOver
	for poll := r.poll; p.epoll.Wait(poll) == nil; {
		for seats := range slices.Chunk(r.ready, maxRound) {
			for _, s := range seats {
				s.turn(p, &r.round)
			}
			if r.round.End(); r.replaced {
				return
			}
		}
	}
}

// poll lists the members that have input, without blocking, and reports whether there are any.
func (r *runner) poll(fd uintptr) bool {
	now := r.loop.set.Clock()
	if r.idle {
		r.polledAt = now
	} else {
		r.loop.set.worked(r.polledAt, now)
	}
	// Every poll reports all members with input, so later input has arrived after that poll began.
	r.round.Since, r.polledAt = r.polledAt, now

	r.loop.mu.Lock()
	defer r.loop.mu.Unlock()
	clear(r.ready)
	r.ready, r.events = r.ready[:0], slices.Grow(r.events[:0], len(r.seats)+1)
	n, _, errno := syscall.RawSyscall6(unix.SYS_EPOLL_PWAIT, fd, uintptr(unsafe.Pointer(unsafe.SliceData(r.events))), uintptr(cap(r.events)), 0, 0, 0)
	if errno != 0 { // without a timeout, not even a signal interrupts it
		panic(os.NewSyscallError("epoll_pwait", errno))
	}
	for _, e := range r.events[:n] {
		if s := r.seats[e.Fd]; s != nil { // a closed descriptor stays in the set while a child process has a copy
			r.ready = append(r.ready, s)
		}
	}
	r.idle = n == 0
	return n > 0
}
