package link

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// A silent connection lives for as long as its server is heard on others, up to 30 s.
func TestBusyServerIsNotSilent(t *testing.T) {
	for _, c := range []struct{ heard, ends time.Duration }{
		{0, 1500 * time.Millisecond},
		{10 * time.Second, 11500 * time.Millisecond},
		{time.Minute, 30 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			near, far := net.Pipe()
			go func() { _, _ = io.Copy(io.Discard, far) }()
			peer := newPeer()
			client := newClient(new(Dialer), near, near, hello, peer)
			defer client.Close()
			began := time.Now()
			client.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, newPosted())
			for ; client.Err() == nil; time.Sleep(10 * time.Millisecond) {
				if waited := time.Since(began); waited < c.heard {
					if peer.reads.Add(1); waited > 1500*time.Millisecond && !client.Congested() {
						t.Fatalf("not congested after %v", waited)
					}
				}
			}
			if took := time.Since(began); (took - c.ends).Abs() > stall.Tick {
				t.Errorf("heard for %v: ended after %v, want %v", c.heard, took, c.ends)
			}
		})
	}
}

type congestedReplica struct {
	handle
	congested atomic.Bool
}

func (c *congestedReplica) Congested() bool { return c.congested.Load() }

func TestRepliesTellOfCongestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &congestedReplica{handle: newReplica().open()}
		m.gate = make(chan struct{})
		defer close(m.gate)
		s := server(t, m.memReplica)
		s.cfg.Open = func(context.Context, Hello) (replicaio.Local, error) { return m, nil }
		c := pipe(t, s)
		defer c.Close()
		c.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, newPosted())
		for _, want := range []bool{false, true, false} {
			m.congested.Store(want)
			if time.Sleep(3 * stall.Tick); c.Congested() != want {
				t.Errorf("congested: %v", !want)
			}
		}
	})
}

// A greeting that times out is repeated only if the server was heard meanwhile.
func TestDialWithin(t *testing.T) {
	m, d := newReplica(), new(Dialer)
	s := server(t, m)
	var hold atomic.Pointer[func()] // what the next greeting does instead of answering
	s.cfg.Open = func(ctx context.Context, _ Hello) (replicaio.Local, error) {
		if f := hold.Swap(nil); f != nil {
			(*f)()
			<-ctx.Done()
		}
		return m.open(), nil
	}
	addr := listen(t, s)
	other, err := d.Dial(t.Context(), addr, hello)
	testkit.Check(t, err)
	defer other.Close()
	silent, busy := func() {}, func() { _ = other.GrantLease(t.Context(), 1) }
	hold.Store(&silent)
	if _, err := d.DialWithin(t.Context(), addr, hello, time.Second); !errors.Is(err, block.ErrUnavailable) {
		t.Fatalf("a silent server: %v", err)
	}
	hold.Store(&busy)
	c, err := d.DialWithin(t.Context(), addr, hello, time.Second)
	testkit.Check(t, err)
	c.Close()
}

// A connection that loses its packets ends although its server is heard on others.
func TestDeadPathIsNotABusyServer(t *testing.T) {
	c := dial(t, newReplica())
	raw, err := c.conn.(syscall.Conn).SyscallConn()
	testkit.Check(t, err)
	dropAll := &unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	testkit.Check(t, raw.Control(func(fd uintptr) {
		testkit.Check(t, unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, dropAll))
	}))
	answer, heard := newPosted(), time.Tick(stall.Tick/10)
	c.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, answer)
	for waiting := true; waiting; {
		select {
		case <-heard:
			c.in.peer.Add(1)
		case <-answer.wake:
			waiting = false
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.broken == nil || c.silence.Elapsed() >= maxStarved {
		t.Errorf("after a silence of %v: %v", c.silence.Elapsed(), c.broken)
	}
}

type sharedReplica struct {
	handle
	shared atomic.Bool
}

func (c *sharedReplica) Shared() bool { return c.shared.Load() }

func TestRepliesTellOfSharedDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &sharedReplica{handle: newReplica().open()}
		m.gate = make(chan struct{})
		defer close(m.gate)
		s := server(t, m.memReplica)
		s.cfg.Open = func(context.Context, Hello) (replicaio.Local, error) { return m, nil }
		c := pipe(t, s)
		defer c.Close()
		c.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, newPosted())
		for _, want := range []bool{false, true, false} {
			m.shared.Store(want)
			if time.Sleep(3 * stall.Tick); c.Shared() != want {
				t.Errorf("shared: %v", !want)
			}
		}
	})
}
