package nbd_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/nbd/wire"
)

func block4k(b byte) []byte { return bytes.Repeat([]byte{b}, 4096) }

// content is the first byte of the block at off.
func content(m *nbdtest.Memory, off int64) byte {
	var p [1]byte
	m.ReadAt(p[:], off)
	return p[0]
}

// parked makes every write with a first byte of 1 wait until it is released or dropped, and counts
// those that came.
func parked(m *nbdtest.Memory) *atomic.Int64 {
	n := new(atomic.Int64)
	m.Hold = func(r *block.Request) bool {
		hold := r.Op == block.OpWrite && r.Data[0] == 1
		if hold {
			n.Add(1)
		}
		return hold
	}
	return n
}

// H01: W1(x=1) is parked on a. The client abandons a, resends W1 on b, then sends W2(x=2) and
// FLUSH.
func TestH01ParkedWriteAndItsResend(t *testing.T) {
	var n *atomic.Int64
	s := serve(t, func(_ *nbd.Config, s *served) { n = parked(s.volume) })
	a, b := s.enter(t, false), s.enter(t, false)
	defer b.close()
	a.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the parked write", func() bool { return n.Load() == 1 })
	a.close()
	testkit.Eventually(t, 20*time.Second, "the end of a", func() bool { return s.volume.Streams() == 1 })

	b.write(2, 0, block4k(3)) // the resend, with other bytes
	b.reply()
	b.write(3, 0, block4k(2))
	b.send(wire.Request{Command: wire.CmdFlush, Cookie: 4}, nil)
	b.reply()
	if r := b.reply(); r.errno != 0 {
		t.Fatalf("errno %d", r.errno)
	}
	s.volume.Release()
	if got := content(s.volume, 0); got != 2 {
		t.Errorf("x=%d, want 2", got)
	}
}

// A plain client that waits through a stop of the process gets its replies.
func TestPlainClientSurvivesAStop(t *testing.T) {
	var boot atomic.Int64
	s := serve(t, func(c *nbd.Config, _ *served) {
		c.BootTime = func() time.Duration { return time.Duration(boot.Load()) }
	})
	busy, idle := s.enter(t, false), s.enter(t, false)
	defer busy.close()
	defer idle.close()
	write := func(p *peer, value byte) {
		t.Helper()
		p.write(uint64(value), 0, block4k(value))
		if r := p.reply(); r.errno != 0 || content(s.volume, 0) != value {
			t.Fatalf("write %d: errno %d, x=%d", value, r.errno, content(s.volume, 0))
		}
	}
	write(busy, 1)
	write(idle, 2)
	boot.Add(int64(3 * time.Second))
	write(busy, 3)
	testkit.Eventually(t, 20*time.Second, "the stall in the statistics", func() bool { return s.Stats().Stalls == 1 })
	write(busy, 4)
	write(idle, 5)

	testkit.Eventually(t, 20*time.Second, "both connections rest", s.Resting)
	boot.Add(int64(time.Minute))
	busy.write(6, 0, block4k(6))
	if n := busy.closed(); n != 0 || content(s.volume, 0) != 5 {
		t.Errorf("a write that waited for a minute: %d bytes of replies, x=%d", n, content(s.volume, 0))
	}
	testkit.Eventually(t, 20*time.Second, "the second stall", func() bool { return s.Stats().Stalls == 2 })
	now := time.Duration(boot.Add(int64(time.Second)))
	testkit.Eventually(t, 20*time.Second, "the next heartbeat", func() bool { return s.LastBeat() == now })
	write(idle, 7)
}

// A client that fails over by itself may have written newer data elsewhere during a short stop.
func TestStopClosesAClientThatResendsByItself(t *testing.T) {
	var boot atomic.Int64
	s := serve(t, func(c *nbd.Config, _ *served) {
		c.BootTime = func() time.Duration { return time.Duration(boot.Load()) }
	})
	p := greeted(t, "tcp", s.tcp)
	p.option(relaywire.OptNoResend, nil, acknowledged, "")
	p.open("v", false).write(1, 0, block4k(1))
	p.reply()
	boot.Add(int64(3 * time.Second))
	if n := p.closed(); n != 0 {
		t.Errorf("%d unexpected bytes before the close", n)
	}
}

// hungStatus is a resumable Device whose Status calls hang.
type hungStatus struct {
	block.Device
	hang func()
}

func (d hungStatus) Info() block.Info {
	info := d.Device.Info()
	info.Served = block.Served{Generation: 1}
	return info
}

func (d hungStatus) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	d.hang()
	return d.Device.Status(dst, off, length, limit)
}

func TestBlockStatusOutlivesAHungDevice(t *testing.T) {
	var hung atomic.Bool
	thaw := make(chan struct{})
	defer close(thaw)
	s := serve(t, func(c *nbd.Config, s *served) {
		c.Exports = wrapped{s.exports, func(d block.Device, stream block.Stream) block.Device {
			return hungStatus{d, func() {
				if !hung.Swap(true) {
					stream.Close(fmt.Errorf("%w: deposed", block.ErrUnavailable))
					<-thaw
				}
			}}
		}}
	})
	c := s.dial(t, client.Config{})
	defer c.Abort()
	for _, want := range []block.Status{{Length: 4096}, {Length: 4096, Hole: true, Zero: true}} {
		if got, err := c.BlockStatus(0, 4096); err != nil || !slices.Equal(got, []block.Status{want}) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	}
}

// A request in flight could be resent by a failover, after its client has written newer data.
func TestLongStopClosesABusyPlainClient(t *testing.T) {
	var boot atomic.Int64
	var n *atomic.Int64
	s := serve(t, func(c *nbd.Config, s *served) {
		c.BootTime = func() time.Duration { return time.Duration(boot.Load()) }
		n = parked(s.volume)
	})
	p := s.enter(t, false)
	p.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the parked write", func() bool { return n.Load() == 1 })
	boot.Add(int64(time.Minute))
	p.closed()
	testkit.Eventually(t, 20*time.Second, "the end of the stream", func() bool { return s.volume.Streams() == 0 })
	if s.volume.Release(); content(s.volume, 0) != 0 {
		t.Error("the write was executed")
	}
}

// H02, a stopped process: requests that sat in a resending client's socket are never executed.
func TestH02BytesParsedLateAfterAStop(t *testing.T) {
	var boot atomic.Int64
	s := serve(t, func(c *nbd.Config, s *served) {
		s.volume.Resends = true
		c.BootTime = func() time.Duration { return time.Duration(boot.Load()) }
	})
	a, b := s.enter(t, false), s.enter(t, false)
	a.write(1, 0, block4k(5))
	if r := a.reply(); r.errno != 0 {
		t.Fatalf("before the stop: errno %d", r.errno)
	}
	boot.Add(int64(3 * time.Second)) // stopped, or suspended
	// These are written after the clock jumps, so they appear to have arrived during the stop.
	a.write(2, 0, block4k(1))
	b.write(3, 4096, block4k(1))
	if n := a.closed() + b.closed(); n != 0 {
		t.Errorf("%d bytes of replies after the stop", n)
	}
	if content(s.volume, 0) != 5 || content(s.volume, 4096) != 0 {
		t.Error("a write that came during the stop was executed")
	}
	testkit.Eventually(t, 20*time.Second, "the stall in the statistics", func() bool { return s.Stats().Stalls == 1 })
	c := s.enter(t, false) // the resend
	defer c.close()
	c.write(4, 0, block4k(2))
	if r := c.reply(); r.errno != 0 || content(s.volume, 0) != 2 {
		t.Errorf("after the stop: errno %d, x=%d", r.errno, content(s.volume, 0))
	}
}

// H02, a reader that stalls once for long, or repeatedly: the write queued behind the stall is
// never executed if its client is one that resends, or has disconnected, as every client does
// before resending.
func TestH02BytesParsedLateByAHeldUpReader(t *testing.T) {
	for name, c := range map[string]struct {
		resends bool
		each    time.Duration // of two
	}{"once": {true, 1100 * time.Millisecond}, "again and again": {false, 600 * time.Millisecond}} {
		t.Run(name, func(t *testing.T) {
			var now atomic.Int64
			inside, goOn := make(chan struct{}, 2), make(chan struct{})
			s := serve(t, func(cfg *nbd.Config, s *served) {
				cfg.MaxRequests = 1 // each is a batch of its own
				s.volume.Resends = c.resends
				s.volume.Fail = func(r *block.Request) error {
					if r.Op == block.OpTrim { // blocks Submit, which a Device should not, and a full budget does
						inside <- struct{}{}
						<-goOn
						now.Add(int64(c.each))
					}
					return nil
				}
			})
			s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
			a, b := s.enter(t, false), s.enter(t, false)
			defer b.close()
			a.send(wire.Request{Command: wire.CmdTrim, Cookie: 1, Offset: 1 << 20, Length: 4096}, nil)
			<-inside
			a.send(wire.Request{Command: wire.CmdTrim, Cookie: 2, Offset: 1 << 20, Length: 4096}, nil)
			a.write(3, 0, block4k(1)) // W1 lies unread
			if !c.resends {
				a.hangUp()
			}
			b.write(4, 0, block4k(3)) // sent again on b
			b.reply()
			b.write(5, 0, block4k(2)) // W2
			b.reply()
			close(goOn)
			a.closed()
			if got := content(s.volume, 0); got != 2 {
				t.Errorf("x=%d, want 2", got)
			}
			testkit.Eventually(t, 20*time.Second, "the reason in the log", func() bool { return strings.Contains(s.log.String(), "reading stalled") })
		})
	}
}

// A client that never resends keeps its connection while a disk pauses.
func TestPlainClientOutlivesAPause(t *testing.T) {
	var now atomic.Int64
	inside, goOn := make(chan struct{}), make(chan struct{})
	s := serve(t, func(_ *nbd.Config, s *served) {
		s.volume.Fail = func(r *block.Request) error {
			if r.Op == block.OpTrim {
				close(inside)
				<-goOn
			}
			return nil
		}
	})
	s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
	p := s.enter(t, false)
	defer p.close()
	p.send(wire.Request{Command: wire.CmdTrim, Cookie: 1, Offset: 1 << 20, Length: 4096}, nil)
	<-inside
	p.write(2, 0, block4k(1))
	now.Add(int64(3 * time.Second))
	close(goOn)
	for cookie := range uint64(2) {
		if r := p.reply(); r.cookie != cookie+1 || r.errno != 0 {
			t.Errorf("%+v", r)
		}
	}
}

// H02, a reader that stalls after parsing: the parsed requests are not executed.
func TestH02HeldUpBeforeSubmit(t *testing.T) {
	var now atomic.Int64
	var faults fault.Set
	s := serve(t, func(c *nbd.Config, s *served) { c.Fault, s.volume.Resends = &faults, true })
	s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
	a, b := s.enter(t, false), s.enter(t, false)
	defer b.close()
	testkit.Check(t, faults.Arm(fault.Rule{Point: "nbd.parse", Hold: true, Count: 1}))
	a.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the reader is held up", func() bool { return faults.Hits("nbd.parse") == 1 })
	b.write(2, 0, block4k(1)) // sent again on b
	b.reply()
	b.write(3, 0, block4k(2)) // W2
	b.reply()
	now.Add(int64(1100 * time.Millisecond))
	faults.Clear("")
	if n := a.closed(); n != 0 {
		t.Errorf("%d bytes of replies", n)
	}
	if got := content(s.volume, 0); got != 2 {
		t.Errorf("x=%d, want 2", got)
	}
}

// gated is an Exports whose Devices wait in Disconnect until the gate opens.
type gated struct {
	*nbdtest.Exports
	disconnecting chan struct{}
	gate          chan struct{}
}

type gatedDevice struct {
	block.Device
	g *gated
}

func (g *gated) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	d, err := g.Exports.Open(ctx, name, s)
	return gatedDevice{d, g}, err
}

func (d gatedDevice) Disconnect() {
	d.g.disconnecting <- struct{}{}
	<-d.g.gate
	d.Device.Disconnect()
}

// H03: a connection with 1,000 parked writes ends. They are gone before our FIN leaves, and none is
// executed afterwards.
func TestH03ClosingDropsWhatWasNotSent(t *testing.T) {
	for _, how := range []string{"fin", "rst", "garbage", "own close", "disc"} {
		t.Run(how, func(t *testing.T) {
			var n *atomic.Int64
			var g *gated
			var mu sync.Mutex
			var stream block.Stream
			s := serve(t, func(c *nbd.Config, s *served) {
				n = parked(s.volume)
				g = &gated{s.exports, make(chan struct{}), make(chan struct{})}
				s.volume.Resends = true
				s.exports.Opening = func(_ context.Context, _ string, st block.Stream) error {
					mu.Lock()
					defer mu.Unlock()
					stream = st
					return nil
				}
				c.Exports = g
			})
			p := s.enterTCP(t, false)
			defer p.close()
			for i := range uint64(1000) {
				p.write(i, 4096*i, block4k(1))
			}
			p.write(1000, 8<<20, block4k(2)) // one that is finished: its reply shows that all was parsed
			p.reply()
			if n.Load() != 1000 {
				t.Fatalf("%d writes are parked", n.Load())
			}
			switch how {
			case "fin":
				p.hangUp()
			case "rst":
				p.reset()
			case "garbage":
				p.send(wire.Request{}, nil)
				_, _ = p.nc.Write(make([]byte, 28))
			case "own close":
				mu.Lock()
				stream.Close(fmt.Errorf("revoked: %w", block.ErrPermission))
				mu.Unlock()
			case "disc":
				p.send(wire.Request{Command: 2}, nil)
			}
			<-g.disconnecting
			if how != "rst" {
				_ = p.nc.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
				if k, err := p.nc.Read(make([]byte, 1<<16)); err == nil && how != "garbage" || err != nil && ending(err) == "closed" {
					t.Errorf("before Disconnect returned the client got %d bytes, %v", k, err)
				}
				_ = p.nc.SetReadDeadline(time.Now().Add(20 * time.Second))
			}
			close(g.gate)
			if how != "rst" {
				p.closed()
			}
			testkit.Eventually(t, 20*time.Second, "the end of the stream", func() bool { return s.volume.Streams() == 0 })
			s.volume.Release()
			if s.volume.Allocated() != 64<<10 || content(s.volume, 8<<20) != 2 {
				t.Errorf("%d bytes are allocated: something dropped was executed", s.volume.Allocated())
			}
			testkit.Eventually(t, 20*time.Second, "payload bytes at the baseline", func() bool {
				st := s.Stats()
				return st.PayloadBytes == 0 && st.Connections == 0
			})
		})
	}
}

// For requests that Disconnect drops, a plain client gets ESHUTDOWN and a resending client gets no
// reply.
func TestDroppedRequests(t *testing.T) {
	for _, resends := range []bool{false, true} {
		var n *atomic.Int64
		s := serve(t, func(_ *nbd.Config, s *served) {
			n = parked(s.volume)
			s.volume.Resends = resends
		})
		p := s.enter(t, false)
		for i := range uint64(3) {
			p.write(i, 4096*i, block4k(1))
		}
		testkit.Eventually(t, 20*time.Second, "the parked writes", func() bool { return n.Load() == 3 })
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		testkit.Check(t, s.Shutdown(ctx))
		cancel()
		if !resends {
			for range 3 {
				if r := p.reply(); r.errno != wire.ESHUTDOWN {
					t.Errorf("errno %d", r.errno)
				}
			}
		}
		if k := p.closed(); k != 0 {
			t.Errorf("resends %v: %d bytes more", resends, k)
		}
		p.close()
	}
}

// H05, the server's side: sockets of one session live side by side; a newer session ends the older
// ones before it is answered, and then nothing of them can be executed.
func TestH05NewSessionEndsTheOlder(t *testing.T) {
	var mu sync.Mutex
	older := map[block.Stream]bool{}
	s := serve(t, func(_ *nbd.Config, v *served) {
		parked(v.volume)
		v.exports.Volumes["v2"] = v.volume
		v.exports.Opening = func(_ context.Context, name string, st block.Stream) error {
			mu.Lock()
			defer mu.Unlock()
			if name == "v" {
				older[st] = true
				return nil
			}
			for o := range older {
				o.Close(fmt.Errorf("a newer session: %w", block.ErrStale))
			}
			testkit.Eventually(t, 20*time.Second, "the end of older sessions", func() bool { return v.volume.Streams() == 0 })
			return nil
		}
	})
	var four []*peer
	for range 4 {
		four = append(four, s.enter(t, false))
	}
	for i, p := range four { // none evicted another
		p.write(uint64(i), uint64(i)*4096, block4k(1)) // parked
		p.write(9, 1<<20, block4k(byte(2+i)))
		if r := p.reply(); r.errno != 0 {
			t.Fatalf("socket %d: errno %d", i, r.errno)
		}
	}
	newest := enter(t, "unix", s.unix, "v2", false)
	defer newest.close()
	newest.write(1, 0, block4k(7))
	newest.reply()
	for i, p := range four {
		_, _ = p.nc.Write(append(wire.Request{Command: 1, Cookie: 1, Length: 4096}.Append(nil), block4k(8)...))
		p.closed()
		if got := content(s.volume, int64(i)*4096); got == 1 || got == 8 {
			t.Errorf("a write of an older session was executed at block %d", i)
		}
		p.close()
	}
}

// H14: a write that waits for space holds up no flush and no read, on its connection or another.
func TestH14ParkedWritesHoldUpNobody(t *testing.T) {
	s := serve(t, func(_ *nbd.Config, s *served) { parked(s.volume) })
	a, b := s.enter(t, false), s.enter(t, false)
	defer a.close()
	defer b.close()
	a.write(1, 0, block4k(1))
	for _, p := range []*peer{a, b} {
		p.send(wire.Request{Command: wire.CmdFlush, Cookie: 2}, nil)
		if r := p.reply(); r.cookie != 2 || r.errno != 0 {
			t.Errorf("flush: %+v", r)
		}
		p.send(wire.Request{Command: 0, Cookie: 3, Offset: 1 << 20, Length: 4096}, nil)
		if r := p.replyTo(4096); r.cookie != 3 || r.errno != 0 {
			t.Errorf("read: %d, errno %d", r.cookie, r.errno)
		}
	}
	s.volume.Release()
	if r := a.reply(); r.cookie != 1 || r.errno != 0 {
		t.Errorf("the parked write: %+v", r)
	}
}

// H02, a reader that waits for memory because the client does not read its replies: when it
// resumes, the requests that sat unread are not executed.
func TestH02BytesParsedLateForWantOfMemory(t *testing.T) {
	var now atomic.Int64
	s := serve(t, func(c *nbd.Config, s *served) { c.ConnectionBytes, s.volume.Resends = block.MaxPayload, true })
	s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
	p := s.enter(t, false)
	defer p.close()
	for i := range uint64(64) { // 64 MiB asked for, 32 MiB may be in flight
		p.send(wire.Request{Command: 0, Cookie: i, Length: 1 << 20}, nil)
	}
	p.write(64, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "a full budget", func() bool { return s.Stats().ReplyBytes > 30<<20 })
	now.Add(int64(2 * time.Second))
	p.closed()
	if content(s.volume, 0) != 0 {
		t.Error("the write behind was executed")
	}
}

// A budget smaller than what is asked for slows a client down and nothing else.
func TestSmallBudgets(t *testing.T) {
	for _, async := range []bool{false, true} {
		s := serve(t, func(c *nbd.Config, s *served) {
			s.volume.Async = async
			c.ConnectionBytes, c.Budget, c.MaxRequests = block.MaxPayload, budget.New(budget.Minimum), 8
		})
		var all sync.WaitGroup
		for i := range 4 {
			all.Go(func() {
				c := s.dial(t, client.Config{})
				defer c.Abort()
				p := make([]byte, 16<<20)
				for round := range 4 {
					copy(p, bytes.Repeat([]byte{byte(i + round)}, 1<<20))
					if _, err := c.WriteAt(p[:1<<20], int64(i)<<20); err != nil {
						t.Error(err)
					}
					if _, err := c.ReadAt(p, 0); err != nil || p[i<<20] != byte(i+round) {
						t.Errorf("client %d, round %d: %d, %v", i, round, p[i<<20], err)
					}
				}
			})
		}
		all.Wait()
	}
}

// A read that waits for bytes which a finished reply of the same batch holds gets them.
func TestBudgetWithinABatch(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.ConnectionBytes = block.MaxPayload })
	p := s.enter(t, false)
	defer p.close()
	out := wire.Request{Command: 0, Cookie: 1, Length: 128 << 10}.Append(nil)
	_, err := p.nc.Write(wire.Request{Command: 0, Cookie: 2, Length: block.MaxPayload}.Append(out))
	testkit.Check(t, err)
	if r := p.replyTo(128 << 10); r.cookie != 1 || r.errno != 0 {
		t.Errorf("reply %d, errno %d", r.cookie, r.errno)
	}
	if r := p.replyTo(block.MaxPayload); r.cookie != 2 || r.errno != 0 {
		t.Errorf("reply %d, errno %d", r.cookie, r.errno)
	}
}

// A client that stops in the middle of a payload does not hold its memory for ever.
func TestStalledPayload(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.StallTimeout = 200 * time.Millisecond })
	idle := s.enter(t, false)
	defer idle.close()
	for _, flags := range []uint16{0, 1 << 15} { // taken and refused
		p := s.enter(t, false)
		defer p.close()
		p.send(wire.Request{Command: 1, Flags: flags, Cookie: 1, Length: 32 << 20}, make([]byte, 1<<20))
		if n := p.closed(); n != 0 {
			t.Errorf("%d bytes of replies", n)
		}
	}
	slow := s.enter(t, false)
	defer slow.close()
	slow.send(wire.Request{Command: 1, Cookie: 1, Length: 32 << 20}, nil)
	_ = slow.nc.SetDeadline(time.Now().Add(4 * time.Second))
	for err := error(nil); err == nil; time.Sleep(5 * time.Millisecond) { // nor does one that sends a byte now and then
		if _, err = slow.nc.Write([]byte{1}); err != nil && ending(err) != "closed" {
			t.Error(err)
		}
	}
	idle.write(1, 0, block4k(1)) // an idle client may be silent for as long as it likes
	idle.reply()
}

// A Device that shuts down releases its requests before closing their stream. They get no reply,
// since the kernel would pass it to the workload as an error.
func TestEndedDeviceAnswersNoErrors(t *testing.T) {
	s := serve(t, func(_ *nbd.Config, s *served) {
		s.volume.Resends = true
		s.volume.Fail = func(*block.Request) error { return fmt.Errorf("deposed: %w", block.ErrShutdown) }
	})
	p := s.enter(t, false)
	p.send(wire.Request{Command: 1, Cookie: 7, Length: 4096}, block4k(1))
	if n := p.closed(); n > 0 {
		t.Errorf("%d bytes of a reply", n)
	}
}
