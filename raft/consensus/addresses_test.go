//go:build !race

// When a member's address changes, hashicorp/raft 1.8.0 replaces a peer's id by an equal one while
// it may be read (updateLastAppended takes no lock). That does no harm, but the race detector
// reports it.

package consensus

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// B129: all members change address at once. They find each other by exchanging addresses, which are
// then committed to the log.
func TestB129AllAddressesChanged(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	if _, err := c.do(t.Context(), "a 1"); err != nil {
		t.Fatal(err)
	}
	c.converged()
	for name := range c.configs {
		c.stop(name)
	}
	for name, config := range c.configs {
		config.Listen = freePort(t)
		c.configs[name] = config
		c.start(name)
	}
	// As two servers do that know the first one only.
	first := c.nodes["n1"]
	for range 2 {
		for _, name := range []string{"n2", "n3"} {
			first.Find(name, c.nodes[name].Address(), true)
			for other, address := range first.Whereabouts() {
				c.nodes[name].Find(other, address, false)
			}
		}
	}
	if _, err := c.do(t.Context(), "a 2"); err != nil {
		t.Fatal(err)
	}
	leader := c.leader()
	for name, config := range c.configs { // as each does that registers
		testkit.Check(t, leader.Admit(t.Context(), name, config.Listen))
	}
	if got := c.converged(); got["a"] != "2" {
		t.Errorf("%v", got)
	}
	for _, s := range leader.raft.GetConfiguration().Configuration().Servers {
		if want := c.configs[string(s.ID)].Listen; string(s.Address) != want {
			t.Errorf("the log has %s at %s, not %s", s.ID, s.Address, want)
		}
	}
}
