package relay_test

import (
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit/loopback"
)

// path is the network between a relay and a primary.
type path struct {
	address   string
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
