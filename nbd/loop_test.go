package nbd_test

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// crowd is a server whose Devices suit a loop, and whose clocks the test moves. Parked writes keep
// it crowded.
type crowd struct {
	*served
	now, boot        atomic.Int64
	held             *atomic.Int64 // writes that were parked
	requests, rounds atomic.Int64  // that passed through the loop
	pause            atomic.Pointer[func()]
	started          atomic.Bool // the current round has requests
}

type crowdDevice struct {
	block.Device
	c *crowd
}

func (d *crowdDevice) ForLoops() block.LoopDevice { return d }

func (d *crowdDevice) SubmitIn(in *round.Round, batch []*block.Request) {
	d.c.requests.Add(int64(len(batch)))
	if !d.c.started.Swap(true) {
		d.c.rounds.Add(1)
		in.Defer(d.c)
	}
	d.Submit(batch)
}

// Submit implements round.Queue.
func (c *crowd) Submit(bool) {
	c.started.Store(false)
	if pause := c.pause.Swap(nil); pause != nil {
		(*pause)()
	}
}

func serveCrowd(t testing.TB, change func(*nbd.Config, *served)) *crowd {
	c := serveForCrowd(t, change)
	c.SetCores(2) // the tests expect one loop
	for range nbd.CrowdSize {
		c.park(c.enter(t, false))
	}
	c.awaitCrowd(t)
	return c
}

// serveForCrowd starts the server, which is not crowded yet.
func serveForCrowd(t testing.TB, change func(*nbd.Config, *served)) *crowd {
	c := new(crowd)
	c.served = serve(t, func(cfg *nbd.Config, s *served) {
		c.held = parked(s.volume)
		cfg.BootTime = func() time.Duration { return time.Duration(c.boot.Load()) }
		cfg.Exports = wrapped{s.exports, func(d block.Device, _ block.Stream) block.Device { return &crowdDevice{d, c} }}
		if change != nil {
			change(cfg, s)
		}
	})
	c.SetClock(func() time.Duration { return time.Duration(c.now.Load()) })
	return c
}

// park keeps a connection busy.
func (c *crowd) park(p *peer) {
	p.t.Cleanup(p.close)
	p.write(1, size-4096, block4k(1))
}

func (c *crowd) awaitCrowd(t testing.TB) {
	t.Helper()
	testkit.Eventually(t, 20*time.Second, "the crowd", func() bool { return c.held.Load() == nbd.CrowdSize })
}

// join makes a connection a member of the loop.
func (c *crowd) join(p *peer) *peer {
	p.t.Helper()
	p.t.Cleanup(p.close)
	for before, n := c.requests.Load(), 0; c.requests.Load() == before; n++ {
		if p.flush(); n > 10000 {
			p.t.Fatal("the connection does not join")
		}
	}
	return p
}

func (c *crowd) member(t testing.TB) *peer { return c.join(c.enter(t, true)) }

func (c *crowd) awaitMembers(t testing.TB, n int) {
	t.Helper()
	testkit.Eventually(t, 20*time.Second, fmt.Sprint(n, " members"), func() bool { return c.Members() == n })
}

// betweenRounds calls f while the loop stands still at the end of a round of p.
func (c *crowd) betweenRounds(p *peer, f func()) {
	inside, resume := make(chan struct{}), make(chan struct{})
	defer close(resume)
	c.pause.Store(new(func() { close(inside); <-resume }))
	p.send(wire.Request{Command: wire.CmdFlush}, nil)
	<-inside
	f()
}

func (p *peer) flush() {
	p.send(wire.Request{Command: wire.CmdFlush}, nil)
	p.expectErrnos(1, 0)
}

func (p *peer) sendBytes(b []byte) {
	_, err := p.nc.Write(b)
	testkit.Check(p.t, err)
}

func writeBytes(offset uint64, payload []byte) []byte {
	return append(wire.Request{Command: 1, Offset: offset, Length: uint32(len(payload))}.Append(nil), payload...)
}

func TestReadyConnectionsShareARound(t *testing.T) {
	for n, want := range map[int]int64{10: 1, 100: 2} {
		c := serveCrowd(t, nil)
		peers := make([]*peer, n)
		for i := range peers {
			peers[i] = c.member(t)
		}
		var before int64
		c.betweenRounds(c.member(t), func() {
			before = c.rounds.Load()
			for i, p := range peers {
				p.write(1, uint64(i)*4096, block4k(byte(2+i)))
			}
		})
		for i, p := range peers {
			if p.expectErrnos(1, 0); content(c.volume, int64(i)*4096) != byte(2+i) {
				t.Errorf("write %d is missing", i)
			}
		}
		if got := c.rounds.Load() - before; got != want {
			t.Errorf("%d connections took %d rounds, want %d", n, got, want)
		}
	}
}

func TestTLSLoopReturnsOtherRequests(t *testing.T) { TestLoopReturnsOtherRequests(t) }

// The reader goroutine takes over in the middle of the input, and keeps the order of the writes.
func TestLoopReturnsOtherRequests(t *testing.T) {
	for name, other := range map[string]struct {
		input             []byte
		requests, refused int
	}{
		"large":   {writeBytes(1<<20, make([]byte, 64<<10)), 1, 0},
		"deep":    {bytes.Repeat(writeBytes(1<<20, make([]byte, 512)), 9), 9, 0},
		"status":  {wire.Request{Command: wire.CmdBlockStatus, Length: 4096}.Append(nil), 1, 0},
		"invalid": {writeBytes(size, block4k(9)), 1, 1},
	} {
		t.Run(name, func(t *testing.T) {
			c := serveCrowd(t, nil)
			p := c.member(t)
			p.sendBytes(slices.Concat(writeBytes(0, bytes.Repeat(block4k(2), 2)), other.input, writeBytes(0, block4k(3)[:512])))
			refused := 0
			for range 2 + other.requests {
				refused += int(min(p.reply().errno, 1))
			}
			if a, b := content(c.volume, 0), content(c.volume, 4096); a != 3 || b != 2 || refused != other.refused || c.Members() != 0 {
				t.Errorf("content %d and %d, %d refusals, %d members", a, b, refused, c.Members())
			}
			c.join(p)
		})
	}
}

func TestTLSRequestInPieces(t *testing.T) { TestRequestInPieces(t) }

func TestRequestInPieces(t *testing.T) {
	c := serveCrowd(t, nil)
	p, other := c.member(t), c.member(t)
	input := writeBytes(0, block4k(7))
	for _, piece := range [][]byte{input[:10], input[10:100], input[100:]} {
		p.sendBytes(piece)
		other.flush()
	}
	p.expectErrnos(1, 0)
	if p.send(wire.Request{Length: 4096}, nil); !bytes.Equal(p.replyTo(4096).data, block4k(7)) {
		t.Error("the read differs from the write")
	}
}

func TestMemberMustFinishItsRequest(t *testing.T) {
	c := serveCrowd(t, func(cfg *nbd.Config, _ *served) { cfg.StallTimeout = 200 * time.Millisecond })
	p := c.member(t)
	p.sendBytes(writeBytes(0, block4k(7))[:100])
	if p.closed(); content(c.volume, 0) != 0 {
		t.Error("the write was executed")
	}
}

// trailer appends bytes to the next write.
type trailer struct {
	net.Conn
	extra []byte
}

func (c *trailer) Write(p []byte) (int, error) {
	_, err := c.Conn.Write(slices.Concat(p, c.extra))
	return len(p), err
}

func TestTLSBadRecordBehindARequestOfAMember(t *testing.T) {
	c := serveCrowd(t, nil)
	p := greeted(t, "tcp", c.tcp)
	socket := &trailer{Conn: p.nc}
	p.nc = socket
	p.startTLS(tlstest.Node)
	c.join(p.open("v", false))
	socket.extra = append([]byte{23, 3, 3, 0, 32}, make([]byte, 32)...)
	p.write(1, 0, block4k(1))
	_, _ = io.Copy(io.Discard, socket)
	c.awaitMembers(t, 0)
}

func TestMemberThatReadsNoRepliesStallsNoOther(t *testing.T) {
	c := serveCrowd(t, nil)
	stalled, other := c.member(t), c.member(t)
	for c.Members() == 2 {
		stalled.send(wire.Request{Length: 32 << 10}, nil)
		other.flush()
	}
	other.flush()
}

func TestMemberLeavesWithTheCrowd(t *testing.T) {
	c := serveCrowd(t, nil)
	p := c.member(t)
	c.volume.Release()
	c.now.Add(int64(nbd.CrowdTime))
	before := c.requests.Load()
	for range 4 * nbd.JoinAfter {
		p.flush()
	}
	if n := c.requests.Load() - before; n != 0 || c.Members() != 0 {
		t.Errorf("the loop read %d more requests, and has %d members", n, c.Members())
	}
}

func TestMemberFollowsAHandover(t *testing.T) {
	c := serveCrowd(t, nil)
	p := c.member(t)
	c.volume.Move()
	p.write(1, 0, block4k(5))
	if p.expectErrnos(1, 0); content(c.volume, 0) != 5 {
		t.Error("the write is missing")
	}
}

// During a handover a connection has no Device: none to take a request, and none to say whether the
// volume has grown.
func TestHandoverOfAMemberStallsNoOther(t *testing.T) {
	t.Run("within the volume", func(t *testing.T) { writeDuringHandover(t, 0) })
	t.Run("beyond its end", func(t *testing.T) { writeDuringHandover(t, size) })
}

func writeDuringHandover(t *testing.T, off uint64) {
	var newest atomic.Pointer[block.Stream]
	var hold atomic.Bool
	reopening, resume := make(chan struct{}), make(chan struct{})
	c := serveCrowd(t, func(cfg *nbd.Config, _ *served) {
		cfg.Exports = wrapped{cfg.Exports, func(d block.Device, s block.Stream) block.Device {
			if newest.Store(&s); hold.Swap(false) {
				close(reopening)
				<-resume
			}
			return d
		}}
	})
	defer close(resume)
	other, moved := c.member(t), c.member(t)
	hold.Store(true)
	(*newest.Load()).(interface{ Reopen() }).Reopen()
	<-reopening
	moved.write(1, off, block4k(5))
	c.awaitMembers(t, 1)
	other.flush()
}

// A write that waited in a socket for the loop is not executed if its client may have resent it.
func TestLoopKeepsTheHoldUpRule(t *testing.T) {
	for _, k := range []struct{ resends, hangsUp, suspended, large bool }{
		{resends: true, large: true},
		{}, {suspended: true}, {resends: true}, {resends: true, suspended: true}, {hangsUp: true}, {hangsUp: true, suspended: true},
	} {
		t.Run(fmt.Sprintf("%+v", k), func(t *testing.T) {
			c := serveCrowd(t, func(_ *nbd.Config, s *served) { s.volume.Resends = k.resends })
			p, clock := c.member(t), &c.now
			if k.suspended {
				clock = &c.boot
			}
			c.betweenRounds(c.member(t), func() {
				payload := block4k(5)
				if k.large { // the reader goroutine takes over
					payload = bytes.Repeat(payload, 16)
				}
				if p.write(1, 0, payload); k.hangsUp {
					p.hangUp()
				}
				clock.Add(int64(1100 * time.Millisecond))
			})
			if !k.resends && !k.hangsUp {
				p.expectErrnos(1, 0)
			} else if p.closed(); content(c.volume, 0) != 0 {
				t.Error("the write was executed")
			}
		})
	}
}

func TestMembersComeAndGo(t *testing.T) {
	c := serveCrowd(t, nil)
	var clients sync.WaitGroup
	for i := range uint64(8) {
		clients.Go(func() {
			for turn := range 5 {
				p := c.enter(t, false)
				for n := range 3 * nbd.JoinAfter {
					want, length := block4k(byte(2+n+turn)), []int{4096, 64 << 10, 4096}[n/nbd.JoinAfter]
					p.write(1, i*4096, want)
					p.expectErrnos(1, 0)
					if p.send(wire.Request{Offset: i * 4096, Length: uint32(length)}, nil); !bytes.HasPrefix(p.replyTo(length).data, want) {
						t.Error("a read differs from the write")
					}
				}
				p.close()
			}
		})
	}
	clients.Wait()
	if c.awaitMembers(t, 0); c.requests.Load() == 0 {
		t.Error("no request passed through the loop")
	}
}

func TestLoopAllocatesNothing(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector empties pools")
	}
	c := serveCrowd(t, nil)
	c.SetCores(manyCores) // the loop measures its load
	c.volume.Hold = nil   // it allocates
	p, out, in := c.member(t), writeBytes(0, block4k(2)), make([]byte, wire.SimpleReplySize)
	if n := testkit.SteadyAllocs(100, func() {
		_, _ = p.nc.Write(out)
		_, _ = io.ReadFull(p.nc, in)
	}); n != 0 || c.Members() != 1 {
		t.Errorf("%v allocations per request, with %d members", n, c.Members())
	}
}

// Whatever a member sends, the server closes its connection and continues.
func FuzzMemberRequests(f *testing.F) {
	c := serveCrowd(f, func(cfg *nbd.Config, _ *served) { cfg.StallTimeout = time.Second }) // DISC awaits parked writes
	for command := range uint16(9) {
		f.Add(wire.Request{Command: command, Length: 512}.Append(writeBytes(0, make([]byte, 512))))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		p := c.member(t)
		var sender sync.WaitGroup
		defer sender.Wait()
		sender.Go(func() {
			_, _ = p.nc.Write(input)
			_ = p.nc.(*net.UnixConn).CloseWrite()
		})
		p.closed()
	})
}
