package nbd

import (
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/round"
)

// This file has the event loops that read many shallow connections together. See LOOPS.md.

// maxRound limits the connections in a round, and so the delay of the first one's requests.
const maxRound = 64

// loop is a share of a server's connections.
type loop struct {
	number int

	mu     sync.Mutex
	poller *poller // nil without members
}

// join makes a connection a member. The first member starts the poller.
func (l *loop) join(c *conn) (*poller, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.poller == nil {
		p := &poller{srv: c.srv, loop: l, members: map[int]*conn{}, round: round.Round{Loop: l.number}}
		if err := p.epoll.open(); err != nil {
			return nil, err
		}
		l.poller = p
		c.srv.running.Go(p.run)
	}
	l.poller.members[c.link.fd] = c
	return l.poller, nil
}

// leave undoes join. The last member stops the poller.
func (l *loop) leave(c *conn) {
	l.mu.Lock()
	p := l.poller
	delete(p.members, c.link.fd)
	last := len(p.members) == 0
	if last {
		l.poller = nil
	}
	l.mu.Unlock()
	if last {
		_ = p.epoll.close() // waits for the current round, which takes mu
	}
}

// poller is the goroutine that reads a loop's members.
type poller struct {
	srv     *Server
	loop    *loop
	epoll   epoll
	members map[int]*conn // by socket; guarded by the loop's mu

	round  round.Round
	events []unix.EpollEvent
	ready  []*conn
}

func (p *poller) run() {
	_ = p.epoll.raw.Read(func(uintptr) bool { // until the last member closes it
		p.drain()
		return false
	})
}

// drain runs rounds until no member has input.
func (p *poller) drain() {
	// Every poll reports all members with input, so later input has arrived after it began.
	since := p.srv.now()
	for began := since; ; {
		if p.poll(); len(p.ready) == 0 {
			return
		}
		for conns := range slices.Chunk(p.ready, maxRound) {
			p.runRound(conns, since)
		}
		since, began = began, p.srv.now()
		p.srv.loops.worked(since, began)
	}
}

// poll lists the members that have input, without blocking.
func (p *poller) poll() {
	p.loop.mu.Lock()
	defer p.loop.mu.Unlock()
	clear(p.ready)
	p.ready = p.ready[:0]
	p.events = slices.Grow(p.events[:0], len(p.members)+1)
	n, _, errno := syscall.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(p.epoll.fd),
		uintptr(unsafe.Pointer(unsafe.SliceData(p.events))), uintptr(cap(p.events)), 0, 0, 0)
	if errno != 0 { // without a timeout, not even a signal interrupts it
		panic(os.NewSyscallError("epoll_pwait", errno))
	}
	for _, e := range p.events[:n] {
		p.ready = append(p.ready, p.members[int(e.Fd)])
	}
}

// runRound reads connections whose input arrived after since, and starts their requests together.
func (p *poller) runRound(conns []*conn, since time.Duration) {
	conns = slices.DeleteFunc(conns, func(c *conn) bool { return !c.beginTurn(p) })
	now := p.srv.now()
	for _, c := range conns {
		c.readTurn(since, now)
	}
	stall, stalled := p.srv.lastStall()
	for _, c := range conns {
		c.endTurn(&p.round, stalled || stall != c.stall)
	}
	p.round.End()
}
