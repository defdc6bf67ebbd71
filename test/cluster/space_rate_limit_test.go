package cluster_test

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The limit is an upper bound on speed, so a slow machine cannot fail this test.
func TestRateLimitHoldsAcrossServersUntilLifted(t *testing.T) {
	t.Parallel()
	const size, rate, burst = 64 * mib, 2 * mib, 4 * mib
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
	n1 := c.Servers[0]
	var clients []*raw
	for i, s := range c.Servers[:2] {
		r := connect(t, s, volume(t, s, "on-"+s.Node, "64MiB", "--replicas", "3", "--rack", s.Rack))
		writeNoise(t, r, uint64(i), 0, size)
		clients = append(clients, r)
	}
	cli(t, n1, "rebalance", "limit", "2MiB")
	began := time.Now()
	target := c.Add(t).Disks[0]
	cli(t, n1, "node", "drain", "n3")
	testkit.Eventually(t, time.Minute, "the drain advances under the limit", func() bool {
		copied := used(t, target)
		if allowed := int64(time.Since(began).Seconds()*rate) + burst; copied > allowed {
			t.Fatalf("%d MiB were copied; the limit allows %d", copied/mib, allowed/mib)
		}
		return copied >= 16*mib
	})
	cli(t, n1, "rebalance", "limit", "none")
	testkit.Eventually(t, 45*time.Second, "the rest moves, which the limit would stretch to 56 s", func() bool { return used(t, target) >= 2*size })
	for i, r := range clients {
		verifyNoise(t, r, uint64(i), 0, size)
	}
}
