package relay_test

import (
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// path is the network between a relay and a primary.
type path struct {
	address   string
	older     atomic.Bool  // RELAY is refused unless it is a bare address, as older servers do
	allowed   atomic.Int64 // if positive: the latest connection goes silent after so many more bytes of replies
	freezes   atomic.Bool  // frozen is set then
	frozen    atomic.Bool  // no connection carries replies or a greeting
	congested sync.RWMutex // while it is locked, only greetings pass
	accepted  atomic.Int64

	mu    sync.Mutex
	conns []net.Conn
}

func newPath(t *testing.T, to string) *path {
	ln := loopback.Listen(t)
	p := &path{address: ln.Addr().String()}
	var accepting, copying sync.WaitGroup
	accepting.Go(func() {
		for {
			near, err := ln.Accept()
			if err != nil {
				return
			}
			p.accepted.Add(1)
			far, err := net.Dial("tcp", to)
			if err != nil {
				near.Close()
				continue
			}
			p.mu.Lock()
			p.conns = append(p.conns, near, far)
			p.mu.Unlock()
			copying.Go(func() { p.requests(near, far) })
			copying.Go(func() { p.replies(near, far) })
		}
	})
	t.Cleanup(func() {
		ln.Close()
		accepting.Wait()
		p.reset()
		copying.Wait()
	})
	return p
}

// reset ends the present connections, as the death of the primary does.
func (p *path) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.conns {
		c.Close()
	}
	p.conns = nil
}

func (p *path) requests(near, far net.Conn) {
	defer far.(*net.TCPConn).CloseWrite()
	if p.older.Load() {
		io.CopyN(far, near, 4) // the client's flags
		be, head := binary.BigEndian, make([]byte, 16)
		io.ReadFull(near, head)
		data := make([]byte, be.Uint32(head[12:]))
		io.ReadFull(near, data)
		if _, err := netip.ParseAddr(string(data)); err != nil && len(data) > 0 {
			reply := be.AppendUint32(be.AppendUint64(nil, protocol.NEGOTIATION_MAGIC_REPLY), wire.OptRelay)
			near.Write(be.AppendUint32(be.AppendUint32(reply, wire.RepErrInvalid), 0))
		} else {
			far.Write(append(head, data...))
		}
	}
	io.Copy(far, near)
}

func (p *path) replies(near, far net.Conn) {
	buf := make([]byte, 64<<10)
	for greeted := false; ; greeted = true {
		n, err := far.Read(buf)
		if greeted && n > 0 {
			p.congested.RLock()
			p.congested.RUnlock() //nolint:staticcheck // it only waits
		}
		if p.frozen.Load() {
			io.Copy(io.Discard, far)
			return
		}
		if left := p.allowed.Load(); left > 0 && p.allowed.Add(-int64(n)) <= 0 {
			p.frozen.Store(p.freezes.Load())
			near.Write(buf[:left])
			io.Copy(io.Discard, far)
			return
		}
		near.Write(buf[:n])
		if err != nil {
			near.Close()
			return
		}
	}
}
