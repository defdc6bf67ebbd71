package cluster_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// isLocal reports whether a node has a volume's only replica, and serves it unless it is a snapshot.
func (c *site) isLocal(t *testing.T, name, node string) bool {
	var v struct {
		Snapshot bool
		Primary  struct{ Node string }
		Move     *struct{}
		Members  []struct{ Node string }
	}
	testkit.Check(t, json.Unmarshal([]byte(cli(t, c.Servers[0], "volume", "show", name, "-o", "json")), &v))
	return v.Move == nil && len(v.Members) == 1 && v.Members[0].Node == node && (v.Snapshot || v.Primary.Node == node)
}

func TestReplicaFollowsItsConsumer(t *testing.T) {
	t.Parallel()
	spec := siteSpec(3, rig.SmallestXFS)
	spec.Flags = []string{"--locality-after=2s"}
	c := &site{rig.Start(t, spec)}
	s := c.Servers[0]
	cli(t, s, "volume", "create", "db", "--size", "128MiB", "--replicas", "1", "--rack", "r1", "--locality", "consumer")
	u, err := s.Attach(t.Context(), "db", "--node", "n3")
	if testkit.Check(t, err); !strings.Contains(u.TCP, fmt.Sprintf(":%d/", c.Servers[2].Ports.NBD)) {
		t.Fatalf("the URI %s is not that of n3", u.TCP)
	}
	r := connect(t, c.Servers[2], u)
	writeNoise(t, r, 0, policyDataFrom, policyDataTo)
	if !c.isLocal(t, "db", "n3") {
		t.Fatalf("the volume did not start on its consumer's node:\n%s", cli(t, s, "volume", "show", "db"))
	}
	cli(t, s, "snapshot", "create", "db", "before")
	testkit.Check(t, r.disconnect())
	cli(t, s, "detach", "db", "--node", "n3")

	cli(t, s, "rebalance", "pause")
	u, err = s.Attach(t.Context(), "db", "--node", "n2")
	testkit.Check(t, err)
	r = connect(t, c.Servers[1], u)
	stop := rewriteVerified(t, r)
	testkit.Eventually(t, time.Minute, "the move is planned", func() bool { return strings.Contains(cli(t, s, "rebalance"), "locality") })
	cli(t, s, "rebalance", "resume")
	testkit.Eventually(t, 2*time.Minute, "the volume and its snapshot are on n2", func() bool {
		return c.isLocal(t, "db", "n2") && c.isLocal(t, "before", "n2")
	})
	verifyNoise(t, r, stop(), policyDataFrom, policyDataTo)
	verifyOriginalData(t, s, "before")
	c.awaitHealthy(t)
}
