package loop

import (
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// pipe is a member that calls a function for each byte that the test writes.
type pipe struct {
	seat    Seat
	in, out *os.File
	turn    func(*Round) bool
}

func newPipe(t *testing.T, turn func(*Round) bool) *pipe {
	in, out, err := os.Pipe()
	testkit.Check(t, err)
	t.Cleanup(func() { _, _ = in.Close(), out.Close() })
	return &pipe{in: in, out: out, turn: turn}
}

func joinPipe(t *testing.T, l *Loop, turn func(*Round) bool) *pipe {
	p := newPipe(t, turn)
	testkit.Check(t, p.seat.Join(l, testkit.Must(p.in.SyscallConn()), p))
	t.Cleanup(p.seat.Leave)
	return p
}

func (p *pipe) Turn(in *Round) bool {
	_, err := p.in.Read(make([]byte, 1))
	return err == nil && p.turn(in)
}

func (p *pipe) poke() { testkit.Must(p.out.Write([]byte{1})) }

// stillSet returns a set whose clock moves only when the test says so.
func stillSet() (*Loop, *atomic.Int64) {
	s, now := NewSet(1), new(atomic.Int64)
	s.Clock = func() time.Duration { return time.Duration(now.Load()) }
	return s.For(0), now
}

func TestHungDiskStallsNoOther(t *testing.T) {
	l, _ := stillSet()
	var hung, healthy Disk
	release, entered, served := make(chan struct{}), make(chan struct{}), make(chan *runner)
	defer close(release)
	stuck := joinPipe(t, l, func(in *Round) bool {
		r := in.runner
		in.Call(&hung, func() { entered <- struct{}{}; <-release })
		in.Call(&healthy, func() { served <- r })
		return true
	})
	runners := map[*runner]bool{}
	for range 5 {
		stuck.poke()
		<-entered
		runners[<-served] = true
	}
	if len(runners) > 3 { // on a busy machine, a call of the healthy disk may look hung too
		t.Errorf("five calls of one hung disk have taken %d goroutines from the loop", len(runners))
	}
}

func TestSlowDiskIsAvoidedForAWhile(t *testing.T) {
	l, now := stillSet()
	var disk Disk
	r := &runner{poller: &poller{loop: l}, replace: func() {}}
	inline := func(takes time.Duration) bool { return r.call(call{&disk, func() { now.Add(int64(takes)) }}) }
	if !inline(quickCall) || !inline(2*quickCall) {
		t.Fatal("the loop avoids a quick disk")
	}
	if now.Add(int64(2*penalty*quickCall - 1)); inline(0) {
		t.Error("the loop waits for a slow disk again")
	}
	if now.Add(1); !inline(time.Hour) {
		t.Error("the loop avoids a disk for too long")
	}
	if now.Add(int64(maxPenalty)); !inline(0) {
		t.Error("the loop avoids a disk for too long after a hang")
	}
}

func TestLendReturnsTheDescriptor(t *testing.T) {
	l, _ := stillSet()
	for name, end := range map[string]func(*pipe, chan struct{}){
		"a turn asks for that": func(p *pipe, _ chan struct{}) { p.turn = func(*Round) bool { return false }; p.poke() },
		"a time limit": func(p *pipe, _ chan struct{}) {
			p.turn = func(*Round) bool { p.seat.EndAfter(1); return true }
			p.poke()
		},
		"it is closed": func(p *pipe, done chan struct{}) { testkit.Check(t, p.in.Close()); close(done) },
	} {
		p, done := newPipe(t, nil), make(chan struct{})
		var owner sync.WaitGroup
		owner.Go(func() { p.seat.Lend(l, testkit.Must(p.in.SyscallConn()), p, done) })
		testkit.Eventually(t, 20*time.Second, "the loop has the pipe", p.seat.Lent)
		p.seat.mu.Lock() // orders the change of turn
		end(p, done)
		p.seat.mu.Unlock()
		if owner.Wait(); p.seat.Lent() || l.poller != nil {
			t.Errorf("%s: the loop keeps running", name)
		}
	}
}
