package socket

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
)

func newGuard(t testing.TB, policy Policy) *Guard {
	g := NewGuard(policy, slog.New(slog.DiscardHandler))
	t.Cleanup(g.Close)
	return g
}

// silentConn is a connection from a host that never sends.
type silentConn struct {
	net.Conn
	host   byte
	closed bool
}

func (c *silentConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, c.host)} }
func (c *silentConn) LocalAddr() net.Addr  { return &net.TCPAddr{} }
func (c *silentConn) Close() error {
	c.closed = true
	return nil
}

func TestStalledConnectionsDisplaceOnlyThemselves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		g := NewGuard(tlstest.New(t, tlstest.Optional), slog.New(slog.NewTextHandler(&log, nil)))
		defer g.Close()
		flood := func(n int) {
			for range n {
				g.Enter(&silentConn{host: 1})
			}
		}
		established, first, late := &silentConn{host: 1}, &silentConn{host: 1}, &silentConn{host: 3}
		testkit.Check(t, g.Enter(established).Admit())
		otherHost, evicted := g.Enter(&silentConn{host: 2}), g.Enter(first)
		g.Enter(late)
		flood(2 * g.limit)
		sameHost := g.Enter(&silentConn{host: 1})
		flood(g.limit / 2)
		if g.pending.Len() != g.limit || !first.closed || late.closed || evicted.Admit() == nil {
			t.Errorf("%d pending; closed: the flood's oldest %v, another host's %v", g.pending.Len(), first.closed, late.closed)
		}
		testkit.Check(t, otherHost.Admit())
		testkit.Check(t, sameHost.Admit())
		if lines := strings.Count(log.String(), "\n"); lines != 1 || g.Refusals() < uint64(g.limit) {
			t.Errorf("%d lines for %d refusals", lines, g.Refusals())
		}
		// Plain takes the guard's lock, which also orders the read of the log before the timers.
		if n, hosts := g.Plain(); n != 3 || !slices.Equal(hosts, []string{"192.0.2.1", "192.0.2.2"}) {
			t.Errorf("%d plain connections from %v", n, hosts)
		}

		time.Sleep(pendingTime)
		synctest.Wait()
		if g.pending.Len() != 0 || !late.closed || established.closed {
			t.Errorf("%d pending after the deadline; closed: pending %v, admitted %v", g.pending.Len(), late.closed, established.closed)
		}
	})
}

func TestTransferredConnectionFollowsTheNewPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from, to := tlstest.New(t, tlstest.Optional), tlstest.New(t, tlstest.Optional)
		conn := &silentConn{}
		e := newGuard(t, from).Enter(conn)
		var reason error
		e.OnClose(func(err error) { reason = err })
		testkit.Check(t, e.Admit())
		testkit.Check(t, e.Transfer(newGuard(t, to)).Admit())
		for _, policy := range []*tlstest.Policy{from, to} {
			policy.Set(tlstest.Required)
			if synctest.Wait(); conn.closed != (policy == to) || conn.closed != errors.Is(reason, tlstest.ErrRefused) {
				t.Errorf("closed %v: %v", conn.closed, reason)
			}
		}
	})
}

func TestRevocationEndsConnections(t *testing.T) {
	for i, side := range []string{"client", "server"} {
		t.Run("by the "+side, func(t *testing.T) {
			policies := []*tlstest.Policy{tlstest.New(t, tlstest.Required), tlstest.New(t, tlstest.Required)}
			client, server := securedPair(t, policies[0], policies[1])
			policies[i].Set(tlstest.Revoked)
			if _, err := []*TLSConn{server, client}[i].Read(make([]byte, 1)); err != io.EOF {
				t.Errorf("the peer reads %v", err)
			}
		})
	}
}

func TestLongHandshakeIsRefused(t *testing.T) {
	conn, peer := pair(t)
	record := append([]byte{handshakeRecord, 3, 1, 0, 1}, 1)
	start := []byte{handshakeRecord, 3, 1, 0, 4, 1, 0, 0xff, 0xff}
	go peer.Write(append(start, bytes.Repeat(record, maxHandshake)...))
	if _, err := newGuard(t, tlstest.New(t, tlstest.Required)).Enter(conn).Negotiate(); !errors.Is(err, errLongHandshake) {
		t.Errorf("Negotiate: %v", err)
	}
}

// Input is either refused, or passed on whole as a plain connection.
func FuzzNegotiate(f *testing.F) {
	for _, seed := range []string{"", "GABNLINK", "\x16\x03", "\x16\x03\x01\x00\x00", "\x16\x03\x01\xff\xffx"} {
		f.Add([]byte(seed))
	}
	g := newGuard(f, tlstest.New(f, tlstest.Optional))
	f.Fuzz(func(t *testing.T, input []byte) {
		peer, conn := pair(t)
		go sendAndEnd(peer, input)
		e := g.Enter(conn)
		defer e.Leave()
		stream, err := e.Negotiate()
		if plain := len(input) > 0 && input[0] != handshakeRecord; plain != (err == nil) {
			t.Fatalf("Negotiate: %v", err)
		} else if plain {
			expect(t, stream, input)
		}
	})
}
