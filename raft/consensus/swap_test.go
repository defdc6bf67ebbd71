//go:build !race

// See addresses_test.go.

package consensus

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// n3 was down and lacks acknowledged entries. All servers restart, and n3 gets the address of n1,
// which is not up yet. It must not count its own reply at that address as n1's vote.
func TestStaleMemberAtAnothersAddress(t *testing.T) {
	t.Parallel()
	for range 2 { // without the check it fails in two of three
		c := newCluster(t)
		c.converged()
		c.stop("n3")
		for i := range 20 {
			if _, err := c.do(t.Context(), fmt.Sprintf("k%d v", i)); err != nil {
				t.Fatal(err)
			}
		}
		c.stop("n1")
		c.stop("n2")
		n1, n3 := c.configs["n1"], c.configs["n3"]
		n1.Listen, n3.Listen = n3.Listen, n1.Listen
		c.configs["n1"], c.configs["n3"] = n1, n3
		c.start("n3")
		c.start("n2")
		<-time.After(time.Second) // two elections long; servers tell each other where they are when they hear of no leader
		c.nodes["n2"].Find("n3", c.nodes["n3"].Address(), true)
		c.nodes["n3"].Find("n2", c.nodes["n2"].Address(), true)
		leader := c.leader()
		c.start("n1")
		for _, name := range []string{"n3", "n1"} { // as each does that registers
			testkit.Check(t, leader.Admit(t.Context(), name, c.nodes[name].Address()))
		}
		if got := c.converged(); len(got) != 20 {
			t.Fatalf("%d of 20 acknowledged keys are left", len(got))
		}
		for name := range c.configs {
			c.stop(name)
		}
	}
}
