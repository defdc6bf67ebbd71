package nbd_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// Repeated handovers are invisible to a client that uses the whole protocol.
func TestMovesUnderLoad(t *testing.T) {
	for _, c := range []struct {
		name  string
		async bool
		cfg   client.Config
	}{
		{"in line", false, client.Config{}},
		{"async", true, client.Config{Connections: 4}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := serve(t, withCensus)
			s.volume.Async = c.async
			stop := make(chan struct{})
			var moving sync.WaitGroup
			moves := 0
			moving.Go(func() {
				for {
					select {
					case <-stop:
						return
					case <-time.After(time.Duration(rand.IntN(2000)) * time.Microsecond):
						s.volume.Move()
						moves++
					}
				}
			})
			cl := s.dial(t, c.cfg)
			exercise(t, cl)
			close(stop)
			moving.Wait()
			testkit.Check(t, cl.Close())
			t.Logf("%d moves", moves)
		})
	}
}

// One connection's requests for a block execute in the order sent, across handovers.
func TestMovesKeepTheOrder(t *testing.T) {
	s := serve(t, nil)
	p := s.enter(t, false)
	defer p.close()
	for round := range uint64(200) {
		go s.volume.Move()
		for i := range uint64(20) {
			p.write(i, 4096*(i%5), block4k(byte(round+i)))
		}
		for range 20 {
			if r := p.reply(); r.errno != 0 {
				t.Fatalf("round %d: %+v", round, r)
			}
		}
		for i := range uint64(5) {
			if got := content(s.volume, int64(4096*i)); got != byte(round+15+i) {
				t.Fatalf("round %d: block %d is %d, want %d", round, i, got, byte(round+15+i))
			}
		}
	}
}

// H14: requests parked for space or a disk are returned at a handover and executed by the next
// primary.
func TestH14ParkedWritesMove(t *testing.T) {
	var n *atomic.Int64
	s := serve(t, func(_ *nbd.Config, s *served) { n = parked(s.volume) })
	p := s.enter(t, false)
	defer p.close()
	p.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the parked write", func() bool { return n.Load() == 1 })
	s.volume.Hold = nil
	s.volume.Move()
	if r := p.reply(); r.cookie != 1 || r.errno != 0 || content(s.volume, 0) != 1 {
		t.Errorf("%+v, and x=%d", r, content(s.volume, 0))
	}
	if n := s.volume.Streams(); n != 1 {
		t.Errorf("%d streams are open", n)
	}
}

// H01, H02: a device may already have resent an old request on another connection, so a handover
// does not resubmit it.
func TestH01OldRequestsOfDevicesDoNotMove(t *testing.T) {
	var now atomic.Int64
	var n *atomic.Int64
	s := serve(t, func(_ *nbd.Config, s *served) {
		n = parked(s.volume)
		s.volume.Resends = true
	})
	s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
	p := s.enter(t, false)
	defer p.close()
	p.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the parked write", func() bool { return n.Load() == 1 })
	s.volume.Hold = nil
	now.Add(int64(1100 * time.Millisecond)) // longer than any client's timeout
	s.volume.Move()
	if n := p.closed(); n != 0 || content(s.volume, 0) != 0 {
		t.Errorf("%d bytes came, and x=%d", n, content(s.volume, 0))
	}
}

// reopened lets Open wait, or refuse, from its second call on.
type reopened struct {
	nbd.Exports
	calls atomic.Int64
	again func(ctx context.Context) error
}

func (g *reopened) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	if g.calls.Add(1) > 1 {
		if err := g.again(ctx); err != nil {
			return nil, err
		}
	}
	return g.Exports.Open(ctx, name, s)
}

func serveReopened(t *testing.T, again func(context.Context) error) (*served, *reopened) {
	g := &reopened{again: again}
	s := serve(t, func(c *nbd.Config, _ *served) {
		g.Exports, c.Exports = c.Exports, g
		c.MoveTimeout = 300 * time.Millisecond
	})
	return s, g
}

// While the volume is reopened, the reader keeps reading and no request is answered. Afterwards all
// are.
func TestReaderReadsOnDuringAMove(t *testing.T) {
	open := make(chan struct{})
	s, _ := serveReopened(t, func(context.Context) error { <-open; return nil })
	p := s.enter(t, false)
	defer p.close()
	s.volume.Move()
	const total = 300
	for i := range uint64(total) {
		p.write(i, i*4096, block4k(byte(i)))
	}
	_ = p.nc.SetReadDeadline(time.Now().Add(20 * time.Millisecond))
	if _, err := p.nc.Read(make([]byte, 1)); err == nil {
		t.Error("something was answered by nobody")
	}
	_ = p.nc.SetReadDeadline(time.Now().Add(20 * time.Second))
	close(open)
	for range total {
		if r := p.reply(); r.errno != 0 || content(s.volume, int64(r.cookie)*4096) != byte(r.cookie) {
			t.Fatalf("%+v", r)
		}
	}
}

// A Device whose volume moved accepts any offset. The next Device's bounds apply again.
func TestBoundsAfterAMove(t *testing.T) {
	s := serve(t, nil)
	p := s.enter(t, false)
	defer p.close()
	for _, c := range []struct {
		size  int64
		errno uint32
	}{{block.MaxVolumeSize, 0}, {size, wire.ENOSPC}} {
		s.volume.Grow(c.size)
		p.write(1, size, block4k(1))
		if r := p.reply(); r.errno != c.errno {
			t.Errorf("errno %d behind the end, want %d", r.errno, c.errno)
		}
	}
}

// If the reopen times out or is refused, the connection closes, as when a server dies.
func TestMoveThatFails(t *testing.T) {
	for name, again := range map[string]func(context.Context) error{
		"refused": func(context.Context) error { return block.ErrPermission },
		"late":    func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() },
	} {
		for _, device := range []bool{true, false} { // a plain client may also reconnect and resend; an error would be final
			t.Run(fmt.Sprintf("%s, device %t", name, device), func(t *testing.T) {
				s, _ := serveReopened(t, again)
				s.volume.Resends = device
				p := s.enter(t, false)
				defer p.close()
				s.volume.Move()
				p.write(1, 0, block4k(1))
				if n := p.closed(); n != 0 {
					t.Errorf("%d bytes came", n)
				}
			})
		}
	}
}

// starting is an Observer that runs a function between a batch's admission and its submission.
type starting struct{ run func() }

func (d starting) Started(int)                                  { d.run() }
func (starting) Finished(block.Op, int64, time.Duration, error) {}

// A batch that was admitted before a reopen failed has no Device to go to.
func TestMoveFailsUnderAnAdmittedBatch(t *testing.T) {
	admitted, failed := make(chan block.Stream), make(chan struct{})
	var opened block.Stream
	s := serve(t, func(c *nbd.Config, s *served) {
		refusing := &reopened{Exports: s.exports, again: func(context.Context) error { return block.ErrPermission }}
		c.Exports = wrapped{refusing, func(dev block.Device, stream block.Stream) block.Device {
			opened = stream
			return dev
		}}
		c.Observe = func(string) (nbd.Observer, func()) {
			return starting{func() { admitted <- opened; <-failed }}, func() {}
		}
	})
	p := s.enter(t, false)
	defer p.close()
	p.write(1, 0, block4k(1))
	(<-admitted).Reopen()
	testkit.Eventually(t, 20*time.Second, "the failed reopen", func() bool { return strings.Contains(s.log.String(), "reopened its volume") })
	close(failed)
	if n := p.closed(); n != 0 || content(s.volume, 0) != 0 {
		t.Errorf("%d bytes came, and x=%d", n, content(s.volume, 0))
	}
}

// The client disconnects, or the server shuts down, while the volume is being reopened.
func TestEndDuringAMove(t *testing.T) {
	for _, shutdown := range []bool{false, true} {
		opening := make(chan struct{})
		s, _ := serveReopened(t, func(ctx context.Context) error { close(opening); <-ctx.Done(); return ctx.Err() })
		p := s.enter(t, false)
		s.volume.Move()
		for i := range uint64(100) {
			p.write(i, 0, block4k(1))
		}
		<-opening
		if shutdown {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			testkit.Check(t, s.Shutdown(ctx))
			cancel()
		} else {
			p.reset()
		}
		testkit.Eventually(t, 20*time.Second, "the end", func() bool { return s.Stats().Connections == 0 })
		p.close()
		if got := content(s.volume, 0); got != 0 {
			t.Errorf("x=%d", got)
		}
	}
}

// The next Device moves, too, before everything is submitted to it.
func TestMovesTwice(t *testing.T) {
	var s *served
	moves := 0
	s, g := serveReopened(t, nil)
	g.again = func(context.Context) error { return nil }
	hold := func(r *block.Request) bool {
		if r.Offset == 50*4096 && moves < 5 {
			moves++
			go s.volume.Move()
			time.Sleep(time.Millisecond)
		}
		return false
	}
	s.volume.Hold = hold
	p := s.enter(t, false)
	defer p.close()
	s.volume.Move()
	var out []byte
	for i := range uint64(200) {
		out = append(wire.Request{Command: 1, Cookie: i, Offset: i * 4096, Length: 4096}.Append(out), block4k(byte(i))...)
	}
	go func() { _, _ = p.nc.Write(out) }()
	for range 200 {
		if r := p.reply(); r.errno != 0 {
			t.Fatalf("%+v", r)
		}
	}
	for i := range int64(200) {
		if got := content(s.volume, i*4096); got != byte(i) {
			t.Errorf("block %d: %d", i, got)
		}
	}
}

// A relayed connection does not follow a handover. The relay is notified and moves its client.
func TestRelayedConnectionsSayThatTheVolumeMoved(t *testing.T) {
	s := serve(t, nil)
	nc, err := net.Dial("tcp", s.tcp)
	testkit.Check(t, err)
	defer nc.Close()
	_, _, err = client.Negotiate(t.Context(), nc, client.Target{Export: "v", Relayed: true}, false, nil)
	testkit.Check(t, err)
	s.volume.Move()
	for i := range uint64(3) {
		_, err = nc.Write(wire.Request{Command: wire.CmdFlush, Cookie: i}.Append(nil))
		testkit.Check(t, err)
		var r [wire.SimpleReplySize]byte
		_, err = io.ReadFull(nc, r[:])
		testkit.Check(t, err)
		if r[7] != byte(wire.EREMOTE) {
			t.Errorf("errno %d", r[7])
		}
	}
}

// An Observer hears of a request that moved once, as the client does. It lasts as long as the connection.
func TestMovedRequestsAreCountedOnce(t *testing.T) {
	d := new(observed)
	s := serve(t, func(c *nbd.Config, _ *served) { c.Observe = d.observe })
	p := s.enter(t, false)
	defer p.close()
	for i := range uint64(10) {
		s.volume.Move()
		p.write(i, 0, block4k(1))
		if r := p.reply(); r.errno != 0 {
			t.Fatal(fmt.Sprint(r))
		}
	}
	counts := func() [3]int {
		d.mu.Lock()
		defer d.mu.Unlock()
		return [3]int{d.started, d.finished, d.released}
	}
	if got := counts(); got != [3]int{10, 10, 0} {
		t.Errorf("started, finished and released are %v, want 10, 10 and 0", got)
	}
	p.close()
	testkit.Eventually(t, 20*time.Second, "the release", func() bool { return counts()[2] == 1 })
}
