package nbd_test

import (
	"bytes"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

const mib = 1 << 20

// neighbours is a server with the smallest budget. Besides v, it has numbered volumes that park all
// writes.
type neighbours struct {
	*served
	t       *testing.T
	sending sync.WaitGroup
}

func serveNeighbours(t *testing.T, volumes int, changes ...func(*nbd.Config, *served)) *neighbours {
	n := &neighbours{t: t, served: serve(t, func(c *nbd.Config, s *served) {
		c.Budget, c.StallTimeout = budget.New(budget.Minimum), time.Hour
		for i := range volumes {
			m := nbdtest.NewMemory(size)
			m.Hold = func(r *block.Request) bool { return r.Op == block.OpWrite }
			s.exports.Volumes[fmt.Sprint(i)] = m
		}
		for _, change := range changes {
			change(c, s)
		}
	})}
	t.Cleanup(n.sending.Wait)
	return n
}

// send opens a connection to a numbered volume, sends p so many times, and reads nothing.
func (n *neighbours) send(volume int, p []byte, times int) {
	c := enter(n.t, "unix", n.unix, fmt.Sprint(volume), false)
	n.t.Cleanup(c.close)
	n.sending.Go(func() {
		for range times {
			if _, err := c.nc.Write(p); err != nil {
				return
			}
		}
	})
}

func (n *neighbours) awaitWaiting(requests int) {
	n.t.Helper()
	testkit.Eventually(n.t, 20*time.Second, "requests that wait for memory", func() bool { return n.Waiting() >= requests })
}

// expectService checks the bound, and that v serves requests of these sizes.
func (n *neighbours) expectService(sizes ...int) {
	n.t.Helper()
	if st := n.Stats(); st.PayloadBytes+st.ReplyBytes > budget.Minimum {
		n.t.Errorf("beyond the budget: %+v", st)
	}
	p := n.enter(n.t, false)
	defer p.close()
	for _, length := range sizes {
		data := bytes.Repeat([]byte{byte(length >> 12)}, length)
		p.write(1, 0, data)
		written := p.reply()
		p.send(wire.Request{Cookie: 2, Length: uint32(length)}, nil)
		if read := p.replyTo(length); written.errno != 0 || !bytes.Equal(read.data, data) {
			n.t.Errorf("%d bytes: errnos %d and %d", length, written.errno, read.errno)
		}
	}
}

func (n *neighbours) expectEvictions(want bool) {
	n.t.Helper()
	testkit.Eventually(n.t, 20*time.Second, fmt.Sprint("evictions: ", want), func() bool {
		return strings.Contains(n.log.String(), "others needed its memory") == want
	})
}

func writeOf(length int) []byte {
	return append(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_WRITE, Length: uint32(length)}.Append(nil), make([]byte, length)...)
}

func TestClientsThatReadNoRepliesStopNoOthers(t *testing.T) {
	const volumes = 80 // more than the budget has room for
	n := serveNeighbours(t, volumes)
	for i := range volumes {
		n.send(i, wire.Request{Length: mib}.Append(nil), 64)
	}
	n.awaitWaiting(volumes)
	n.expectService(4096, mib)
	n.expectEvictions(true)
}

func TestUnfinishedPayloadsStopNoOthers(t *testing.T) {
	const volumes, fit = 80, 72
	n, half := serveNeighbours(t, volumes), writeOf(mib)[:mib/2]
	for i := range volumes {
		n.send(i, half, 1)
	}
	n.awaitWaiting(volumes - fit)
	n.expectService(4096, mib)
	n.expectEvictions(true)
}

// H84: volumes that park their writes one after another, for space or for a rate limit, leave
// memory for a device's largest write.
func TestH84ParkedWritesStopNoOthers(t *testing.T) {
	const volumes = 16
	n, write := serveNeighbours(t, volumes), writeOf(mib)
	for i := range volumes {
		n.send(i, write, 128)
		n.awaitWaiting(i + 1)
	}
	n.expectService(4096, mib, 4*mib, block.MaxPayload)
	n.expectEvictions(false)
}

func TestManyConnectionsToASlowDiskStopNoOthers(t *testing.T) {
	const connections = 64
	n, write := serveNeighbours(t, 1), writeOf(mib)
	for range connections {
		n.send(0, write, 128)
	}
	n.awaitWaiting(connections)
	if held := n.Stats().PayloadBytes; held != 48*mib {
		t.Errorf("%d connections hold %d MiB", connections, held/mib)
	}
	n.expectService(4096, mib, block.MaxPayload)
	n.expectEvictions(false)
}

// serveUnderPressure returns a server on which a parked volume holds all plentiful memory, and has
// one more request waiting.
func serveUnderPressure(t *testing.T, change func(*nbd.Config, *served)) *neighbours {
	n := serveNeighbours(t, 1, change)
	n.send(0, writeOf(mib), 128)
	n.awaitWaiting(1)
	return n
}

// The hold-up rule closes such a device's socket if its reader waits for long.
func TestDeviceThatTimesOutKeepsAShallowQueue(t *testing.T) {
	var held *atomic.Int64
	n := serveUnderPressure(t, func(_ *nbd.Config, s *served) { s.volume.Resends, held = true, parked(s.volume) })
	write := writeOf(mib)
	write[wire.RequestSize] = 1 // so that it is parked
	for socket := range 4 {
		p := n.enter(t, false)
		defer p.close()
		n.sending.Go(func() { _, _ = p.nc.Write(bytes.Repeat(write, 5)) })
		n.awaitWaiting(2 + socket)
		testkit.Eventually(t, 20*time.Second, "four writes of each socket", func() bool { return held.Load() == int64(4+4*socket) })
	}
}

func TestHungWriteOfAnEndedConnectionStopsNoLaterOne(t *testing.T) {
	var hung atomic.Bool
	thaw := make(chan struct{})
	defer close(thaw)
	n := serveUnderPressure(t, func(_ *nbd.Config, s *served) {
		s.volume.Async = true
		s.volume.Fail = func(*block.Request) error {
			if !hung.Swap(true) {
				<-thaw
			}
			return nil
		}
	})
	p := n.enter(t, false)
	p.write(1, 0, make([]byte, mib))
	testkit.Eventually(t, 20*time.Second, "the hung write", hung.Load)
	p.close()
	n.expectService(mib)
}

// hungReads is a Device whose reads hang once they have a buffer.
type hungReads struct {
	block.Device
	thaw chan struct{}
}

func (d hungReads) Submit(batch []*block.Request) {
	for _, r := range batch {
		go func() {
			if r.Err = r.Stream.ReadBuffer(r); r.Err == nil {
				<-d.thaw
			}
			r.Stream.Complete(r)
		}()
	}
}

func TestAbandonedReadTakesNoMemory(t *testing.T) {
	hangNext, opened, thaw := new(atomic.Bool), make(chan block.Stream, 1), make(chan struct{})
	defer close(thaw)
	n := serveUnderPressure(t, func(c *nbd.Config, s *served) {
		c.Exports = wrapped{s.exports, func(d block.Device, stream block.Stream) block.Device {
			if hangNext.Swap(false) {
				d = hungReads{d, thaw}
				opened <- stream
			}
			return hungStatus{d, func() {}} // resumable
		}}
	})
	hangNext.Store(true)
	p := n.enter(t, false)
	defer p.close()
	const reads, length = 2, 8 * mib // two are more than the flow rule grants
	for i := range uint64(reads) {
		p.send(wire.Request{Cookie: i, Length: length}, nil)
	}
	n.awaitWaiting(2)
	(<-opened).Close(fmt.Errorf("%w: deposed", block.ErrUnavailable))
	for range reads {
		if r := p.replyTo(length); r.errno != 0 {
			t.Errorf("errno %d", r.errno)
		}
	}
}

// A device with one socket sends the discard that frees space behind its parked writes.
func TestDiscardPassesAQueueOfParkedWrites(t *testing.T) {
	s := serve(t, func(_ *nbd.Config, s *served) {
		s.volume.Hold = func(r *block.Request) bool { return r.Op == block.OpWrite }
	})
	p, write := s.enter(t, false), writeOf(mib)
	defer p.close()
	for range 127 {
		testkit.Must(p.nc.Write(write))
	}
	p.send(wire.Request{Command: wire.CmdTrim, Cookie: 7, Length: 4096}, nil)
	if r := p.reply(); r.cookie != 7 || r.errno != 0 {
		t.Errorf("%+v", r)
	}
}

// A slow read keeps its whole arena alive.
func TestArenasCount(t *testing.T) {
	const small, perArena = 32 << 10, 7
	var pinned atomic.Int64
	s := serve(t, func(_ *nbd.Config, s *served) {
		s.volume.Hold = func(r *block.Request) bool {
			hold := r.Length < small && r.Stream.TryReadBuffer(r)
			if hold {
				pinned.Add(1)
			}
			return hold
		}
	})
	p := s.enter(t, false)
	defer p.close()
	for range 4 {
		p.send(wire.Request{Length: 4096}, nil)
		for range perArena + 1 {
			p.send(wire.Request{Length: small}, nil)
			p.replyTo(small)
		}
	}
	if held := s.Stats().ReplyBytes; pinned.Load() != 4 || held < 3*256<<10 {
		t.Errorf("%d reads count as %d bytes", pinned.Load(), held)
	}
}
