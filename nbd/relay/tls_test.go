package relay_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/relay"
)

// The tests that depend on the state of the socket also pass with TLS on both hops.
func TestTLSTransmission(t *testing.T) {
	t.Parallel()
	t.Run("refusals", TestRefusals)
	t.Run("H04 half-close", TestH04TheEndWaitsForTheOtherServer)
	t.Run("end of the primary", TestTheEndOfTheOtherServerIsPassedOn)
	t.Run("handover", TestMovesFromServerToServer)
	t.Run("idle handover", TestIdleClientsOutliveAServerThatStops)
	t.Run("failover", TestFailoverResendsInOrder)
	t.Run("failover in a read", TestFailoverInTheMiddleOfARead)
	t.Run("keepalives", TestFailoverSparesASlowPrimary)
}

func plain(g *socket.Guard) int {
	count, _ := g.Plain()
	return count
}

// preparing returns servers that accept TLS but do not dial it yet.
func preparing(t *testing.T) trio {
	r := newTrio(t)
	r.own.tls.Set(tlstest.Preparing)
	r.old.tls.Set(tlstest.Preparing)
	return r
}

// loadUntil writes and verifies blocks, with several requests in flight.
func loadUntil(t *testing.T, c *client.Client, what string, done func() bool) {
	t.Helper()
	const depth = 16
	var round byte
	testkit.Eventually(t, 30*time.Second, what, func() bool {
		last := done()
		round++
		data, answers := bytes.Repeat([]byte{round}, 4096), make(chan *client.Call, depth)
		for i := range int64(depth) {
			c.Start(&client.Call{Op: block.OpWrite, Offset: i * 4096, Data: data, Done: answers})
		}
		for range depth {
			testkit.Check(t, (<-answers).Err)
		}
		got := make([]byte, depth*4096)
		if _, err := c.ReadAt(got, 0); err != nil || !bytes.Equal(got, bytes.Repeat(data, depth)) {
			t.Fatalf("round %d is not read back: %v", round, err)
		}
		return last
	})
}

func TestTLSReplacesPlainSessions(t *testing.T) {
	for kind, export := range map[string]string{"resumable": name, "device": name + "/1/7"} {
		t.Run(kind, func(t *testing.T) {
			r := preparing(t)
			r.own.clientTLS = nil
			var clients [2]*client.Client // the second stays idle
			for i := range clients {
				c, err := r.own.dial(export)
				testkit.Check(t, err)
				defer c.Abort()
				clients[i] = c
			}
			if relays, direct := plain(r.old.relayGuard), plain(r.old.clientGuard); relays != 2 || direct != 0 {
				t.Fatalf("the primary counts %d plain relays and %d plain clients", relays, direct)
			}
			r.own.tls.Set(tlstest.Optional)
			loadUntil(t, clients[0], "no relay is plain", func() bool { return plain(r.old.relayGuard) == 0 })
			r.old.tls.Set(tlstest.Required)
			testkit.Check(t, errors.Join(clients[0].Flush(), clients[1].Flush()))
		})
	}
}

// A parked write postpones the replacement, and so delays no other request.
func TestTLSReplacementAwaitsParkedWrites(t *testing.T) {
	r := preparing(t)
	r.own.clientTLS = nil
	c := r.connect(t)
	r.connect(t)
	r.own.outage.Store(true)
	r.own.lookups.Store(0)
	r.own.tls.Set(tlstest.Optional)
	testkit.Eventually(t, 30*time.Second, "the first tries have failed", func() bool { return r.own.lookups.Load() >= 4 })
	outcome := r.old.park(t, c)
	r.old.parks.Store(false)
	r.own.outage.Store(false)
	loadUntil(t, c, "the idle session is replaced", func() bool { return len(r.old.seen()) == 3 })
	r.old.volume.Release()
	testkit.Check(t, outcome())
	testkit.Eventually(t, 30*time.Second, "no relay is plain", func() bool { return plain(r.old.relayGuard) == 0 })
}

func TestTLSClientIsNotRelayedInTheClear(t *testing.T) {
	r := preparing(t)
	r.own.exports.Refuse = map[string]error{name: block.ErrUnavailable} // prevents a planned replacement
	c := r.connect(t)
	r.own.tls.Set(tlstest.Optional)
	testkit.Check(t, c.Flush())
	if n := len(r.old.seen()); n != 2 {
		t.Errorf("the request went over connection %d", n)
	}
}

func TestTLSKeysAreReplaced(t *testing.T) {
	r := newTrio(t, func(c *nbd.Config) { c.Exports.(*relay.Exports).SetKeyLimit(1 << 20) })
	loadUntil(t, r.connect(t), "the fifth connection", func() bool { return len(r.old.seen()) >= 5 })
}

// The client must not take the refusal of its relay for a refusal of itself.
func TestTLSRefusedRelayIsTemporary(t *testing.T) {
	t.Parallel()
	for text, c := range map[string]struct{ own, primary tlstest.Mode }{
		"revoked":              {tlstest.Required, tlstest.Revoked},
		"TLS is required":      {tlstest.Preparing, tlstest.PlainNBD},
		"does not support TLS": {tlstest.Optional, tlstest.Off},
	} {
		t.Run(text, func(t *testing.T) {
			r := newTrio(t)
			r.own.refusal.Store(&block.ErrUnavailable) // it may not take over
			r.own.tls.Set(c.own)
			r.old.tls.Set(c.primary)
			_, err := r.own.dial(name)
			if !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), text) || !strings.Contains(err.Error(), "try again") {
				t.Error(err)
			}
		})
	}
}
