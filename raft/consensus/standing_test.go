package consensus

import (
	"sync"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// A former leader that hears from no successor stands again only after its abstention.
func TestAbdicatedLeaderAbstains(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.converged()
	old := c.leader()
	awaitState := func(what string, reached func() bool) {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); !reached(); time.Sleep(5 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("timed out waiting until %s", what)
			}
		}
	}
	old.survey.Store(&map[string]Progress{"n1": {}, "n2": {}, "n3": {}})
	began := time.Now()
	var abdicating sync.WaitGroup
	defer abdicating.Wait()
	abdicating.Go(func() {
		for state := hraft.Leader; state == hraft.Leader && time.Since(began) < time.Minute; state = old.raft.State() {
			old.Abdicate(t.Context(), "it is unreachable")
		}
	})
	awaitState("it abstains", func() bool { return old.raft.ReloadableConfig().HeartbeatTimeout > old.config.Timing.Election })
	for _, n := range c.all() {
		if n == old {
			continue
		}
		if err := n.raft.Shutdown().Error(); err != nil { // Close would hand leadership back
			t.Error(err)
		}
	}
	awaitState("it stands again", func() bool { return old.raft.State() == hraft.Candidate })
	if took, want := time.Since(began), abstention*old.config.Timing.Election; took < want {
		t.Errorf("it stood for election after %v, want at least %v", took, want)
	}
}

func TestLeadIsPassedOnlyToAnAcceptedVoter(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.converged()
	old := c.leader()
	pass := func(from *Node, to string) {
		from.survey.Store(&map[string]Progress{"n1": {}, "n2": {}, "n3": {}})
		from.PassLead(t.Context(), "it lacks a repository", func(node string) bool { return node == to })
	}
	term := old.Term()
	if pass(old, "n4"); old.Term() != term {
		t.Error("the lead was passed although no voter was accepted")
	}
	for _, next := range c.all() {
		testkit.Eventually(t, time.Minute, next.Name()+" leads", func() bool {
			pass(c.leader(), next.Name())
			return next.raft.State() == hraft.Leader
		})
	}
}
