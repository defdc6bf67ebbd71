package consensus

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// addGuard gives a node a policy that accepts TLS, but dials without it.
func addGuard(t *testing.T, config *Config) *tlstest.IdentityPolicy {
	policy := tlstest.NewIdentityPolicy(metapb.TLSMode_TLS_PREPARING, "server:"+config.Node)
	config.Guard = socket.NewGuard(policy, slog.New(slog.DiscardHandler))
	t.Cleanup(config.Guard.Close)
	return policy
}

// guardedNode starts a node that waits to be added, so it makes no calls of its own.
func guardedNode(t *testing.T, name string) (*Node, *tlstest.IdentityPolicy) {
	config := single(t, t.TempDir(), newList())
	config.Node, config.Bootstrap = name, false
	policy := addGuard(t, &config)
	n, err := Open(config)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = n.Close() })
	return n, policy
}

func TestRaftPortFollowsItsPolicy(t *testing.T) {
	from, dialling := guardedNode(t, "n1")
	to, accepting := guardedNode(t, "n2")
	call := func() error {
		request := &hraft.RequestPreVoteRequest{RPCHeader: hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax}}
		return from.trans.RequestPreVote("n2", hraft.ServerAddress(to.Address()), request, new(hraft.RequestPreVoteResponse))
	}
	plain := func() int {
		count, _ := to.config.Guard.Plain()
		return count
	}
	await := func(what string, done func() bool) {
		for end := time.Now().Add(20 * time.Second); !done(); time.Sleep(5 * time.Millisecond) {
			if time.Now().After(end) {
				t.Fatalf("timed out waiting until %s", what)
			}
		}
	}
	if err := call(); err != nil || plain() != 1 {
		t.Fatalf("before the switch: %v, %d plain connections", err, plain())
	}
	dialling.Change(func(s *tlstest.IdentitySettings) { s.Mode = metapb.TLSMode_TLS_OPTIONAL })
	await("the idle plain connection is closed", func() bool { return plain() == 0 })
	if err := call(); err != nil || plain() != 0 {
		t.Fatalf("the first call after the switch: %v, %d plain connections", err, plain())
	}
	accepting.Change(func(s *tlstest.IdentitySettings) { s.Revoked = "server:n1" })
	await("the revoked server learns the reason", func() bool {
		err := call()
		return err != nil && strings.Contains(err.Error(), "server:n1 was revoked")
	})
}

// The switch closes the leader's connections, and a non-voter then forgets its leader.
func TestSwitchToTLSSendsHeldCalls(t *testing.T) {
	t.Parallel()
	policies := map[string]*tlstest.IdentityPolicy{}
	_, n := quietClusterWith(t, func(c *Config) { policies[c.Node] = addGuard(t, c) }, 1, timeless, timeless)
	awaitTimeout(t, n, "n2")
	waitUntil(t, "an append is held", func() bool {
		n.followers.mu.Lock()
		defer n.followers.mu.Unlock()
		return n.followers.grown.c != nil
	})
	before := n.followers.sent.Load()
	policies["n1"].Change(func(s *tlstest.IdentitySettings) { s.Mode = metapb.TLSMode_TLS_OPTIONAL })
	waitUntil(t, "the held call is sent", func() bool { return n.followers.sent.Load() > before })
}
