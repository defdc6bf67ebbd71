package nbd

import (
	"os"
	"slices"
	"sync"
	"sync/atomic"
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

// The rest of this file decides whether a server uses event loops, how many, and for which volumes.

const (
	// A server is crowded for crowdTime after crowdSize of its connections had requests at once.
	crowdSize = 8
	crowdTime = 100 * time.Millisecond
	// crowdStep is the precision of crowdTime. It spares most requests a store that all cores see.
	crowdStep = time.Millisecond

	// coresPerLoop leaves cores for the goroutines that submit and complete a loop's requests.
	coresPerLoop = 4
	// loadTime is the shortest time over which the load is judged.
	loadTime = 100 * time.Millisecond
	// A loop is added if the loops are busy for more than highLoad of the time. One is removed if the
	// others would have been busy for less than lowLoad throughout spareTime.
	highLoad  = 0.75
	lowLoad   = 0.5
	spareTime = time.Second
)

// cacheLine keeps a field that many cores write apart from fields that they only read.
type cacheLine [64]byte

// crowd tells whether enough of a server's connections are busy to make rounds.
type crowd struct {
	until atomic.Int64 // on the server's clock
	_     cacheLine
	busy  atomic.Int32 // connections whose Device has requests
	_     cacheLine
}

// enter counts a connection whose Device had no request.
func (c *crowd) enter(now time.Duration) {
	if c.busy.Add(1) >= crowdSize && int64(now+crowdTime-crowdStep) >= c.until.Load() {
		c.until.Store(int64(now + crowdTime))
	}
}

func (c *crowd) leave() { c.busy.Add(-1) }

func (c *crowd) present(now time.Duration) bool {
	return int64(now) < c.until.Load() || c.busy.Load() >= crowdSize
}

// loopSet is a server's loops. All times are on the server's clock.
type loopSet struct {
	all      []loop
	used     atomic.Int32 // volumes belong to all[:used]; at least 1
	judgedAt atomic.Int64
	_        cacheLine
	work     atomic.Int64 // time that the loops were busy since judgedAt

	mu       sync.Mutex    // held to change used, judgedAt and neededAt
	neededAt time.Duration // when the last loop in use was last added, needed or removed
}

func newLoopSet(cores int) *loopSet {
	s := &loopSet{all: make([]loop, max(1, cores/coresPerLoop))}
	for i := range s.all {
		s.all[i].number = i
	}
	s.used.Store(1)
	return s
}

// pick returns a volume's loop among the first n. It is a jump consistent hash: if n grows by one,
// the result either stays or becomes the new loop.
func (s *loopSet) pick(hash uint64, n int32) *loop {
	var chosen uint64
	for next := chosen; next < uint64(n); {
		chosen = next
		hash = hash*2862933555777941757 + 1
		next = (chosen + 1) << 31 / (hash>>33 + 1)
	}
	return &s.all[chosen]
}

// worked records that a loop was busy from began until now, and judges the load if that is due.
func (s *loopSet) worked(began, now time.Duration) {
	if len(s.all) == 1 {
		return
	}
	s.work.Add(int64(now - began))
	judgedAt := s.judgedAt.Load()
	passed := now - time.Duration(judgedAt)
	if passed < loadTime || !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	if s.judgedAt.CompareAndSwap(judgedAt, int64(now)) { // otherwise another loop was first
		s.judge(float64(s.work.Swap(0))/float64(passed), now)
	}
}

// judge adapts the number of loops to the load, which is 1 for each loop that is always busy.
// Called with mu held.
func (s *loopSet) judge(load float64, now time.Duration) {
	n, spare := int(s.used.Load()), int((now-s.neededAt)/spareTime)
	switch {
	case load > highLoad*float64(n):
		n = min(n+1, len(s.all))
	case load < lowLoad*float64(n-1):
		if spare == 0 {
			return
		}
		n = max(n-spare, 1)
	}
	s.used.Store(int32(n))
	s.neededAt = now
}
