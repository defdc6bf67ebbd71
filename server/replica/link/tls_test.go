package link

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
)

// guarded is a server behind a guard, and a dialer. Each has its own policy.
type guarded struct {
	Dialer
	accepting, dialing *tlstest.Policy
	guard              *socket.Guard
	addr               string
}

func newGuarded(tb testing.TB, m *memReplica, accepting, dialing tlstest.Mode) *guarded {
	s, p := server(tb, m), tlstest.New(tb, accepting)
	s.cfg.Guard = socket.NewGuard(p, s.cfg.Log)
	tb.Cleanup(s.cfg.Guard.Close)
	g := &guarded{accepting: p, dialing: tlstest.New(tb, dialing), guard: s.cfg.Guard, addr: listen(tb, s)}
	g.TLS = g.dialing
	return g
}

func (g *guarded) dial(tb testing.TB) *Client {
	c, err := g.Dial(tb.Context(), g.addr, hello)
	testkit.Check(tb, err)
	tb.Cleanup(c.Close)
	return c
}

// session returns the client's current TLS session, or nil.
func session(c *Client) *socket.TLSConn {
	c.mu.Lock()
	defer c.mu.Unlock()
	secured, _ := c.stream.(*socket.TLSConn)
	return secured
}

func TestUpgradeAndKeyRenewalUnderLoad(t *testing.T) {
	for _, kind := range []struct{ slow, posts bool }{{}, {slow: true}, {slow: true, posts: true}} {
		t.Run(fmt.Sprintf("%+v", kind), func(t *testing.T) {
			m := newReplica()
			m.slow, m.posts = kind.slow, kind.posts
			g := newGuarded(t, m, tlstest.Preparing, tlstest.Preparing)
			g.keyLimit = 1 << 20
			c := g.dial(t)
			c.mu.Lock()
			c.seeking = true // its backlog would bring a trunk, whose upgrade the test does not await
			c.mu.Unlock()
			var load sync.WaitGroup
			t.Cleanup(load.Wait)
			load.Go(func() {
				for t.Context().Err() == nil && !t.Failed() {
					writeAndVerify(t, c)
				}
			})
			testkit.Eventually(t, 30*time.Second, "plain traffic", func() bool { return g.Stats().Requests > 20 })
			g.dialing.Set(tlstest.Optional)
			var last *socket.TLSConn
			for range 3 {
				testkit.Eventually(t, 30*time.Second, "a new session", func() bool { return session(c) != last })
				last = session(c)
				g.accepting.Set(tlstest.Required)
			}
		})
	}
}

func TestUpgradeDoesNotWaitForTrafficOrDisks(t *testing.T) {
	m := newReplica()
	m.gate = make(chan struct{})
	release := sync.OnceFunc(func() { close(m.gate) })
	defer release()
	g := newGuarded(t, m, tlstest.Preparing, tlstest.Preparing)
	idle, hung, write := g.dial(t), g.dial(t), newPosted()
	hung.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, write)
	before, _ := g.guard.Plain()
	g.dialing.Set(tlstest.Optional)
	testkit.Eventually(t, 30*time.Second, "the upgrades", func() bool { return session(idle) != nil && session(hung) != nil })
	if after, _ := g.guard.Plain(); before != 2 || after != 0 {
		t.Errorf("%d plain connections before, %d after", before, after)
	}
	release()
	testkit.Check(t, <-write.wake)
}

// slowPolicy verifies a server for longer than a link may otherwise be silent.
type slowPolicy struct{ socket.Policy }

func (p slowPolicy) ClientTLS() (*tls.Config, error) {
	config, err := p.Policy.ClientTLS()
	if config != nil {
		config.VerifyConnection = func(tls.ConnectionState) error {
			time.Sleep(maxSilence + 3*stall.Tick)
			return nil
		}
	}
	return config, err
}

func TestUpgradeOutlastsASlowHandshake(t *testing.T) {
	g := newGuarded(t, newReplica(), tlstest.Preparing, tlstest.Preparing)
	g.TLS = slowPolicy{g.dialing}
	c := g.dial(t)
	g.dialing.Set(tlstest.Optional)
	testkit.Eventually(t, 30*time.Second, "the upgrade", func() bool { return session(c) != nil || c.Err() != nil })
	testkit.Check(t, c.Sync(t.Context(), 1))
}

func expectRetryable(t *testing.T, err error, text string) {
	t.Helper()
	if !errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want ErrUnavailable with %q", err, text)
	}
}

// A refusal ends an existing plain link, and prevents a new link.
func TestRefusalsAreRetryable(t *testing.T) {
	refused := tlstest.ErrRefused.Error()
	for name, test := range map[string]struct {
		accepting, dialing tlstest.Mode
		text               string
	}{
		"plain client":       {tlstest.Required, tlstest.Off, refused},
		"revoked client":     {tlstest.Revoked, tlstest.Required, refused},
		"revoked server":     {tlstest.Optional, tlstest.Revoked, refused},
		"server without TLS": {tlstest.Off, tlstest.Optional, "TLS handshake"},
	} {
		t.Run(name, func(t *testing.T) {
			g := newGuarded(t, newReplica(), tlstest.Off, tlstest.Off)
			c := g.dial(t)
			g.accepting.Set(test.accepting)
			g.dialing.Set(test.dialing)
			testkit.Eventually(t, 30*time.Second, "the link's end", func() bool { return c.Err() != nil })
			expectRetryable(t, c.Err(), "")
			_, err := g.Dial(t.Context(), g.addr, hello)
			expectRetryable(t, err, test.text)
		})
	}
}

func TestUpgradeTrustsNoPlainInput(t *testing.T) {
	g := newGuarded(t, newReplica(), tlstest.Optional, tlstest.Optional)
	start := frame(request{op: opStartTLS, cookie: 1}, nil)
	t.Run("a request behind the upgrade", func(t *testing.T) {
		conn := raw(t, g.addr)
		conn.Write(bytes.Repeat(start, 2))
		if n, err := conn.Read(make([]byte, 1)); n > 0 {
			t.Errorf("the server replied: %v", err)
		}
	})
	t.Run("another volume in the plain greeting", func(t *testing.T) {
		conn := raw(t, g.addr)
		conn.Write(start)
		io.CopyN(io.Discard, conn, replySize)
		other := hello
		other.Volume.UUID = id(9)
		if _, err := g.Connect(t.Context(), conn, other); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("the second greeting: %v", err)
		}
	})
}

// connectTimedOut reports whether a dial ended before the guard saw it. A busy test process can miss
// the short timeout of the TCP connect.
func connectTimedOut(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "dial" && op.Timeout()
}

// cheapPolicy exchanges keys with P-256, which is written in assembly. The default, ML-KEM, is many
// times slower under the race detector.
type cheapPolicy struct{ socket.Policy }

func (p cheapPolicy) ClientTLS() (*tls.Config, error) {
	config, err := p.Policy.ClientTLS()
	if config != nil {
		config.CurvePreferences = []tls.CurveID{tls.CurveP256}
	}
	return config, err
}

func TestBurstOfLinksPassesStalledHandshakes(t *testing.T) {
	g := newGuarded(t, newReplica(), tlstest.Required, tlstest.Required)
	g.TLS = cheapPolicy{g.dialing}
	for range 2100 { // more than the guard keeps
		conn, err := net.Dial("tcp", g.addr)
		testkit.Check(t, err)
		defer conn.Close()
		conn.Write([]byte{22, 3})
	}
	testkit.Eventually(t, 30*time.Second, "an eviction", func() bool { return g.guard.Refusals() > 0 })
	var burst sync.WaitGroup
	for range 1000 {
		burst.Go(func() {
			c, err := g.DialWithin(t.Context(), g.addr, hello, 5*time.Second)
			for tries := 0; connectTimedOut(err) && tries < 10; tries++ {
				c, err = g.DialWithin(t.Context(), g.addr, hello, 5*time.Second)
			}
			if err != nil {
				t.Error(err)
				return
			}
			t.Cleanup(c.Close)
		})
	}
	burst.Wait()
}
