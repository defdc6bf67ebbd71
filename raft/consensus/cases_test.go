package consensus

import (
	"context"
	"errors"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
)

// B124: the leader's log disk is full. Another server leads and commits. The full one does not
// regain leadership, and follows automatically once it has space.
func TestB124LeaderWithFullDisk(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	if _, err := c.do(t.Context(), "a 1"); err != nil {
		t.Fatal(err)
	}
	old := c.leader()
	old.logs.before.Store(func() error { return errors.New("no space left on device") })
	for began := time.Now(); ; { // the first attempt is what tells the leader
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, _, err := c.leader().Apply(ctx, []byte("a 2"))
		cancel()
		if err == nil {
			t.Logf("committed %v after the disk was full", time.Since(began))
			break
		}
		if time.Since(began) > 45*time.Second {
			t.Fatalf("nothing is committed: %v", err)
		}
	}
	for range 100 {
		if _, err := c.do(t.Context(), "b 1"); err != nil {
			t.Fatal(err)
		}
		if state, _ := old.Leadership(); state.Leads {
			t.Fatal("the node that can store nothing leads")
		}
	}
	old.logs.before.Store(func() error { return nil })
	if got := c.converged(); got["a"] != "2" {
		t.Errorf("%v", got)
	}
}

// A server at another member's address does not count as that member, or it would vote twice.
func TestOneAddressOneMember(t *testing.T) {
	c := newCluster(t)
	n := c.nodes["n1"]
	n2, n3 := c.configs["n2"].Listen, c.configs["n3"].Listen
	ask := &hraft.RequestPreVoteRequest{RPCHeader: hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte("n1"), Addr: []byte(n.Address())}}
	for address, want := range map[string]error{n2: nil, n3: errOther, n.Address(): errOther} {
		if err := n.trans.RequestPreVote("n2", hraft.ServerAddress(address), ask, new(hraft.RequestPreVoteResponse)); !errors.Is(err, want) {
			t.Errorf("n2 is asked at %s: %v, not %v", address, err, want)
		}
	}
	n.Find("n2", "127.0.0.1:1", true)
	n.Find("n2", "127.0.0.1:2", false) // older news
	if at := string(n.moved.now("n2", hraft.ServerAddress(n2))); at != "127.0.0.1:1" {
		t.Errorf("n2 is looked for at %s, and said to be elsewhere", at)
	}
	if at := string(n.moved.now("n2", "127.0.0.1:3")); at != "127.0.0.1:3" {
		t.Errorf("n2 is looked for at %s, and the log knows better", at)
	}
}

// B132: one failed append leaves a follower behind for a moment only, and what is missing can be
// seen.
func TestB132FollowerAfterOneFailedAppend(t *testing.T) {
	c := newCluster(t)
	if _, err := c.do(t.Context(), "a 1"); err != nil {
		t.Fatal(err)
	}
	c.converged()
	leader := c.leader()
	var follower *Node
	for _, n := range c.all() {
		if n != leader {
			follower = n
		}
	}
	failed := make(chan struct{})
	follower.logs.before.Store(func() error {
		select {
		case <-failed:
			return nil
		default:
			close(failed)
			return errors.New("input/output error")
		}
	})
	if _, err := c.do(t.Context(), "a 2"); err != nil {
		t.Fatal(err)
	}
	<-failed
	if got := c.converged(); got["a"] != "2" {
		t.Errorf("%v", got)
	}
}

// B131: the return of a long-absent member and of a removed one changes neither leader nor term.
func TestB131LateMembersDisturbNobody(t *testing.T) {
	f := newFleet(t, "r1", "r2", "r3", "r4")
	f.counted(3, 1)
	removed := f.voter()
	f.stop(removed)
	f.registry.remove(removed)
	f.counted(3, 0)
	away := f.voter()
	f.stop(away)
	leader := f.leader()
	term := leader.Stats().Term
	f.must("a 1")
	for _, name := range []string{away, removed} {
		f.cluster.start(name) // it stands for election as soon as it misses the leader
	}
	for began := time.Now(); time.Since(began) < 4*leader.config.Timing.Election; {
		f.must("a 2")
	}
	if now := leader.Stats(); !now.Leads || now.Term != term {
		t.Errorf("%s leads: %t, term %d after %d", leader.config.Node, now.Leads, now.Term, term)
	}
	if _, err := f.nodes[removed].Read(t.Context()); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("a removed member answers: %v", err)
	}
}
