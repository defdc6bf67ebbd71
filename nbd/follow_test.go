package nbd_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
)

// cluster is a set of servers for one volume, which holds requests on demand and records them.
type cluster struct {
	*nbdtest.Memory
	servers []*served

	mu      sync.Mutex
	holding bool
	sent    []byte   // the first byte of each write
	names   []string // of the exports that were opened
	refuse  error    // returned to every client
}

func newCluster(t *testing.T, servers int, names ...string) *cluster {
	c := &cluster{Memory: nbdtest.NewMemory(size)}
	c.Hold = func(r *block.Request) bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		if r.Op == block.OpWrite {
			c.sent = append(c.sent, r.Data[0])
		}
		return c.holding
	}
	for range servers {
		c.servers = append(c.servers, serve(t, func(_ *nbd.Config, s *served) {
			s.volume = c.Memory
			for _, name := range append(names, "v") {
				s.exports.Volumes[name] = c.Memory
			}
			s.exports.Opening = func(_ context.Context, name string, _ block.Stream) error {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.names = append(c.names, name)
				return c.refuse
			}
		}))
	}
	return c
}

func (c *cluster) hold(yes bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.holding = yes
}

// awaitSent returns when n writes were sent, in all.
func (c *cluster) awaitSent(t *testing.T, n int) {
	t.Helper()
	testkit.Eventually(t, 20*time.Second, "enough was sent", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return len(c.sent) >= n
	})
}

func (c *cluster) follow(t *testing.T, export string, cfg client.Config) *client.Client {
	t.Helper()
	var targets []client.Target
	for _, s := range c.servers {
		targets = append(targets, client.Target{Network: "tcp", Address: s.tcp, Export: export})
	}
	f, err := client.Follow(t.Context(), targets, cfg)
	testkit.Check(t, err)
	t.Cleanup(func() {
		f.Abort()
		testkit.Eventually(t, 20*time.Second, "all streams are disconnected", func() bool { return c.Streams() == 0 })
	})
	return f
}

func (s *served) end(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	testkit.Check(t, s.Shutdown(ctx))
}

func write(b byte, done chan *client.Call) *client.Call {
	return &client.Call{Op: block.OpWrite, Data: bytes.Repeat([]byte{b}, 4096), Done: done}
}

// When a server dies, only its unanswered requests are resent to the next server, in order.
func TestFollowSendsAgainInOrder(t *testing.T) {
	c := newCluster(t, 2)
	f := c.follow(t, "v", client.Config{})
	_, err := f.WriteAt(bytes.Repeat([]byte{1}, 4096), 0)
	testkit.Check(t, err)
	c.hold(true)
	done := make(chan *client.Call, 4)
	for b := byte(2); b < 5; b++ {
		f.Start(write(b, done))
	}
	f.Start(&client.Call{Op: block.OpFlush, Done: done})
	c.awaitSent(t, 4)
	c.hold(false)
	c.servers[0].end(t)
	for range 4 {
		testkit.Check(t, (<-done).Err)
	}
	p := make([]byte, 4096)
	_, err = f.ReadAt(p, 0)
	testkit.Check(t, err)
	c.mu.Lock()
	defer c.mu.Unlock()
	if want := []byte{1, 2, 3, 4, 2, 3, 4}; !slices.Equal(c.sent, want) {
		t.Errorf("sent were %v, want %v", c.sent, want)
	}
	if p[0] != 4 {
		t.Errorf("the block has %d", p[0])
	}
	testkit.Check(t, f.Close())
	if _, err := f.WriteAt(p, 0); !errors.Is(err, block.ErrShutdown) {
		t.Errorf("after Close: %v", err)
	}
}

// The client leaves an unresponsive server, using a newer session each time, and skips a server
// that sends no greeting.
func TestFollowLeavesTheSilent(t *testing.T) {
	var names []string
	for i := range 5 {
		names = append(names, fmt.Sprintf("v/token/1/%d", 7+i))
	}
	c := newCluster(t, 2, names...)
	mute, err := net.Listen("tcp", "127.0.0.1:0") // as a process that is stopped
	testkit.Check(t, err)
	defer mute.Close()
	c.servers = slices.Insert(c.servers, 1, &served{tcp: mute.Addr().String()})
	f := c.follow(t, names[0], client.Config{Connections: 2, Timeout: 100 * time.Millisecond})
	c.hold(true)
	done := make(chan *client.Call, 2)
	f.Start(write(1, done))
	f.Start(write(2, done))
	c.awaitSent(t, 2)
	testkit.Eventually(t, 20*time.Second, "enough was sent", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return len(c.names) >= 4
	})
	c.hold(false)
	for range 2 {
		testkit.Check(t, (<-done).Err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if want := []string{names[0], names[0], names[2], names[2]}; !slices.Equal(c.names[:4], want) { // the mute one had the number between
		t.Errorf("opened were %q, want %q", c.names, want)
	}
}

// A call that takes longer than the timeout at every server finishes.
func TestFollowFinishesSlowCalls(t *testing.T) {
	const timeout = 50 * time.Millisecond
	c := newCluster(t, 2)
	c.Async = true
	c.Fail = func(*block.Request) error {
		time.Sleep(3 * timeout) // a busy disk
		return nil
	}
	f := c.follow(t, "v", client.Config{Connections: 2, Timeout: timeout})
	done := make(chan *client.Call, 1)
	for b := range byte(2) {
		f.Start(write(b, done))
		select {
		case call := <-done:
			testkit.Check(t, call.Err)
		case <-time.After(20 * time.Second):
			t.Fatal("the write is resent without end")
		}
	}
}

func TestFollowEnds(t *testing.T) {
	for _, e := range []struct {
		name    string
		refused error
		want    error
	}{
		{"the data was lost", block.ErrCacheLost, block.ErrCacheLost},
		{"detached", block.ErrPermission, block.ErrNotFound},
		{"another has a newer session", block.ErrStale, block.ErrInvalid},
		{"nobody takes it for too long", block.ErrUnavailable, block.ErrUnavailable},
	} {
		t.Run(e.name, func(t *testing.T) {
			c := newCluster(t, 2)
			f := c.follow(t, "v", client.Config{RetryTimeout: 50 * time.Millisecond})
			c.hold(true)
			done := make(chan *client.Call, 1)
			f.Start(write(1, done))
			c.awaitSent(t, 1)
			c.mu.Lock()
			c.refuse = e.refused
			c.mu.Unlock()
			c.servers[0].end(t)
			if err := (<-done).Err; !errors.Is(err, e.want) {
				t.Errorf("the call's error is %v", err)
			}
			if err := f.Flush(); !errors.Is(err, e.want) {
				t.Errorf("a later call's error is %v", err)
			}
			if err := f.Close(); !errors.Is(err, e.want) {
				t.Errorf("Close: %v", err)
			}
		})
	}
	t.Run("its context ends while it looks for a server", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(50*time.Millisecond, cancel)
		_, err := client.Follow(ctx, []client.Target{{Network: "unix", Address: "/nowhere", Export: "v"}}, client.Config{})
		if !errors.Is(err, block.ErrShutdown) || !errors.Is(err, context.Canceled) {
			t.Errorf("%v", err)
		}
	})
}
