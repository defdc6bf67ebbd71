package nbd_test

import (
	"bytes"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// serveParking starts a server whose volume parks the requests with cookie 1 while parks is set.
func serveParking(t *testing.T, change func(*nbd.Config, *served)) (s *served, parks *atomic.Bool, parked *atomic.Int64) {
	s, parks, parked = serve(t, change), new(atomic.Bool), new(atomic.Int64)
	parks.Store(true)
	s.volume.Hold = func(r *block.Request) bool { return r.Cookie == 1 && parks.Load() && parked.Add(1) > 0 }
	return s, parks, parked
}

// control calls f with the descriptor of the peer's TCP socket.
func (p *peer) control(f func(fd int) error) {
	raw := testkit.Must(p.socket().(*net.TCPConn).SyscallConn())
	testkit.Check(p.t, raw.Control(func(fd uintptr) { testkit.Check(p.t, f(int(fd))) }))
}

// ignoreInput makes the peer's socket drop every packet, so that it acknowledges nothing.
func (p *peer) ignoreInput() (undo func()) {
	dropAll := &unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	p.control(func(fd int) error {
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, dropAll)
	})
	return func() {
		p.control(func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0) })
	}
}

// dropped returns how many packets the peer's socket has dropped.
func (p *peer) dropped() uint32 {
	var info [unix.SK_MEMINFO_VARS]uint32
	p.control(func(fd int) error {
		size := uint32(unsafe.Sizeof(info))
		_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_MEMINFO,
			uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
		if errno != 0 {
			return errno
		}
		return nil
	})
	return info[unix.SK_MEMINFO_DROPS]
}

// unread returns the number of bytes in the peer's receive buffer.
func (p *peer) unread() (n int) {
	p.control(func(fd int) (err error) {
		n, err = unix.IoctlGetInt(fd, unix.SIOCINQ)
		return err
	})
	return n
}

func TestH98SilencePermitsNoResend(t *testing.T) {
	s, parks, parked := serveParking(t, nil)
	p := s.enterTCP(t, true)
	defer p.close()
	p.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the write is parked", func() bool { return parked.Load() == 1 })
	undo := p.ignoreInput()
	parks.Store(false)
	s.volume.Move()
	testkit.Eventually(t, 20*time.Second, "the server retransmits", func() bool { return p.dropped() > 3 })
	if got := content(s.volume, 0); got != 0 {
		t.Fatalf("x=%d while the client is silent", got)
	}
	undo()
	if r := p.reply(); r.errno != 0 || r.cookie != 1 || content(s.volume, 0) != 1 {
		t.Errorf("%+v, x=%d", r, content(s.volume, 0))
	}
}

// The client's FIN waits behind data that the server has no room for.
func TestH98HiddenHangUpPermitsNoResend(t *testing.T) {
	s, parks, parked := serveParking(t, func(c *nbd.Config, _ *served) { c.MaxRequests = 1 })
	p := s.enterTCP(t, false)
	p.write(1, 0, block4k(1))
	testkit.Eventually(t, 20*time.Second, "the write is parked", func() bool { return parked.Load() == 1 })
	more := bytes.Repeat(append(wire.Request{Command: 1, Cookie: 2, Length: 4096}.Append(nil), block4k(2)...), 256)
	for err := error(nil); err == nil; _, err = p.nc.Write(more) {
		testkit.Check(t, p.nc.SetWriteDeadline(time.Now().Add(100*time.Millisecond)))
	}
	p.close()
	parks.Store(false)
	s.volume.Move()
	testkit.Eventually(t, 20*time.Second, "the end", func() bool { return s.Stats().Connections == 0 })
	if got := content(s.volume, 0); got != 0 {
		t.Errorf("x=%d", got)
	}
}

// A connection that was idle when it was reopened probes at its first mutation, and only then.
func TestProbeWaitsForAMutation(t *testing.T) {
	s, parks, parked := serveParking(t, nil)
	p := s.enterTCP(t, false)
	defer p.close()
	s.volume.Move()
	for _, request := range []wire.Request{{Command: wire.CmdFlush, Cookie: 1}, {Command: wire.CmdTrim, Cookie: 1, Length: 4096}} {
		parks.Store(true)
		before := parked.Load()
		p.send(request, nil)
		testkit.Eventually(t, 20*time.Second, "the request is parked", func() bool { return parked.Load() > before })
		if probed := p.unread() > 0; probed != (request.Command == wire.CmdTrim) {
			t.Errorf("command %d: probed is %t", request.Command, probed)
		}
		parks.Store(false)
		s.volume.Move()
		if r := p.reply(); r.errno != 0 || r.cookie != 1 {
			t.Errorf("%+v", r)
		}
	}
}

// probesPerReply is the documented number of probes that one reply allows.
const probesPerReply = 5

// Whichever reply comes next completes the bytes that the probes have sent.
func TestProbesBeginAnyReply(t *testing.T) {
	next := map[string]struct {
		request wire.Request
		want    reply
	}{
		"read":    {wire.Request{Offset: 4096, Length: 4096}, reply{data: block4k(7)}},
		"flush":   {wire.Request{Command: wire.CmdFlush}, reply{}},
		"invalid": {wire.Request{Command: wire.CmdTrim, Offset: 1, Length: 1}, reply{errno: wire.EINVAL}},
	}
	for name, c := range next {
		for _, structured := range []bool{false, true} {
			s, parks, parked := serveParking(t, nil)
			s.volume.WriteAt(block4k(7), 4096)
			p := s.enterTCP(t, structured)
			p.write(1, 0, block4k(1))
			moveWhileParked(t, s, parked, probesPerReply)
			testkit.Eventually(t, 20*time.Second, "the last resend", func() bool { return parked.Load() > probesPerReply })
			c.request.Cookie = 2
			p.send(c.request, nil)
			if r := p.replyTo(len(c.want.data)); r.cookie != 2 || r.errno != c.want.errno || !bytes.Equal(r.data, c.want.data) {
				t.Errorf("%s, structured %t: %+v", name, structured, r)
			}
			parks.Store(false)
			s.volume.Move()
			if r := p.reply(); r.cookie != 1 || r.errno != 0 || content(s.volume, 0) != 1 {
				t.Errorf("%s, structured %t: the write: %+v", name, structured, r)
			}
			p.close()
		}
	}
}

// moveWhileParked hands the volume over n times, each time when the parked request has arrived.
func moveWhileParked(t *testing.T, s *served, parked *atomic.Int64, n int64) {
	for i := range n {
		testkit.Eventually(t, 20*time.Second, "the write is parked", func() bool { return parked.Load() > i })
		s.volume.Move()
	}
}

func TestConnectionEndsWithItsProbes(t *testing.T) {
	s, _, parked := serveParking(t, nil)
	p := s.enterTCP(t, true)
	defer p.close()
	p.write(1, 0, block4k(1))
	moveWhileParked(t, s, parked, probesPerReply+1)
	p.closed()
	testkit.Eventually(t, 20*time.Second, "the reason", func() bool { return strings.Contains(s.log.String(), "reopened too often") })
	if got := parked.Load(); got != probesPerReply+1 {
		t.Errorf("the write was sent %d times", got)
	}
}

// censused is a Device whose primary reports a new stream only if the connection has had a reply
// since it last opened the volume. However often the volume moves, a reply then takes one probe.
type censused struct {
	block.Device
	replies *atomic.Uint64
}

func (censused) Started(int)                                      {}
func (d censused) Finished(block.Op, int64, time.Duration, error) { d.replies.Add(1) }

func (d censused) Info() block.Info {
	info := d.Device.Info()
	info.Census.Streams = 1 + d.replies.Load()
	return info
}

func withCensus(c *nbd.Config, _ *served) {
	var replies sync.Map
	c.Exports = wrapped{c.Exports, func(dev block.Device, s block.Stream) block.Device {
		count, _ := replies.LoadOrStore(s, new(atomic.Uint64))
		return censused{dev, count.(*atomic.Uint64)}
	}}
}

// A path that keeps failing uses up no probes.
func TestNoProbeWithoutANewStream(t *testing.T) {
	s, parks, parked := serveParking(t, withCensus)
	p := s.enterTCP(t, true)
	defer p.close()
	p.write(1, 0, block4k(1))
	moveWhileParked(t, s, parked, 2*probesPerReply)
	testkit.Eventually(t, 20*time.Second, "the last resend", func() bool { return parked.Load() > 2*probesPerReply })
	parks.Store(false)
	s.volume.Move()
	if r := p.reply(); r.errno != 0 {
		t.Errorf("%+v", r)
	}
}

// libnbd shuts its sending side down after DISC, and still awaits the replies.
func TestProbeOfAHalfClosedClient(t *testing.T) {
	s, parks, parked := serveParking(t, nil)
	p := s.enterTCP(t, true)
	defer p.close()
	p.write(1, 0, block4k(1))
	p.send(wire.Request{Command: 2}, nil)
	p.hangUp()
	testkit.Eventually(t, 20*time.Second, "the write is parked", func() bool { return parked.Load() == 1 })
	parks.Store(false)
	s.volume.Move()
	if r := p.reply(); r.errno != 0 || content(s.volume, 0) != 1 {
		t.Errorf("%+v, x=%d", r, content(s.volume, 0))
	}
}
