package cluster_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

// plainAt opens two connections to a server with a client that never reconnects or resends.
func (r *racks) plainAt(t *testing.T, s *cluster.Server) *client.Client {
	t.Helper()
	target := r.Targets(r.uris.Export())[slices.Index(r.Servers, s)]
	c, err := client.Dial(t.Context(), target, client.Config{Connections: 2, Timeout: 2 * time.Minute})
	testkit.Check(t, err)
	t.Cleanup(c.Abort)
	return c
}

// failovers is how often a server has lost the primary of one of its clients.
func failovers(s *cluster.Server) int { return strings.Count(s.Log(), "primary lost") }

// A plain client under load sees no error and no stale data, whatever happens to the primary.
func TestPlainClientOutlivesThePrimary(t *testing.T) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	random := seeded(t)
	spec := partitionable()
	spec.Flags = []string{"--fault-injection"}
	r := startWithVolume(t, "24MiB", spec)
	l, first := newLoad(t, "v", r.uris, false), r.dial(t)
	testkit.Check(t, errors.Join(first.Zero(0, loadSize, true), first.Close()))
	r.leader(t)
	run := func(name string, f func(t *testing.T, primary, other *cluster.Server)) {
		r.whole(t)
		primary, other := r.primary(t)
		if !t.Run(name, func(t *testing.T) { f(t, primary, other) }) {
			t.FailNow()
		}
	}
	soak := scaled(0, 1) == 1
	for _, hit := range r.blows() {
		hit.lasts = 0
		if soak || slices.Contains([]string{"killed", "frozen", "cut off"}, hit.name) {
			run("relayed, "+hit.name, func(t *testing.T, _, other *cluster.Server) {
				r.underPlainLoad(t, l, other, random, func() { r.strike(t, hit) })
			})
		}
		if hit.name == "cut off from the other copies" || soak && hit.name == "its disk hangs" {
			run("at the primary, "+hit.name, func(t *testing.T, primary, _ *cluster.Server) {
				r.underPlainLoad(t, l, primary, random, func() { r.strike(t, hit) })
			})
		}
	}
	run("a cut between relay and primary alone", func(t *testing.T, primary, other *cluster.Server) {
		r.underPlainLoad(t, l, other, random, func() {
			before := failovers(other)
			testkit.Check(t, primary.In.CutPorts(primary.Ports.NBD))
			testkit.Eventually(t, time.Minute, "the relay gives its connection up", func() bool { return failovers(other) > before })
			testkit.Check(t, primary.In.HealPorts(primary.Ports.NBD))
		})
	})
	run("that cut lasts, and the volume is moved", func(t *testing.T, primary, other *cluster.Server) {
		r.underPlainLoad(t, l, other, random, func() {
			testkit.Check(t, primary.In.CutPorts(primary.Ports.NBD))
			cli(t, other, "volume", "move", "v")
		})
		testkit.Check(t, primary.In.HealPorts(primary.Ports.NBD))
	})
	run("the cache epoch rises", r.losesUnflushedData)
	run("detached during the outage", r.detachedDuringOutage)
}

// underPlainLoad runs a fault while a plain client of a server writes, and verifies the volume.
func (r *racks) underPlainLoad(t *testing.T, l *load, s *cluster.Server, random *rand.Rand, fault func()) {
	c := r.plainAt(t, s)
	stop := l.burden(c, random)
	testkit.Check(t, c.Flush())
	fault()
	testkit.Check(t, c.Flush())
	_, pause := stop().between(time.Time{}, time.Now())
	t.Logf("longest answer %v", pause)
	l.judge(t, c, 0)
	r.whole(t)
	r.identical(t)
}

// losesUnflushedData fails a sync on the only disk of a volume.
func (r *racks) losesUnflushedData(t *testing.T, primary, other *cluster.Server) {
	single := &racks{r.Cluster, volume(t, primary, "single", "24MiB", "--replicas", "1", "--durability", "flush", "--rack", primary.Rack)}
	c := single.plainAt(t, other)
	_, err := c.WriteAt(page(1), 0)
	testkit.Check(t, err)
	arm(t, primary, `{"point":"disk.sync","error":"io","count":1}`)
	for i := range 4 { // twice on each connection
		if err := c.Flush(); !errors.Is(err, block.ErrIO) {
			t.Errorf("flush %d after the loss: %v, want an I/O error", i, err)
		}
	}
	testkit.Check(t, single.plainAt(t, other).Flush())
}

// detachedDuringOutage checks that a write which waits in the relay does not outlive its
// attachment.
func (r *racks) detachedDuringOutage(t *testing.T, primary, other *cluster.Server) {
	c := r.plainAt(t, other)
	_, err := c.WriteAt(page(1), 0)
	testkit.Check(t, err)
	testkit.Check(t, other.In.CutPorts(primary.Ports.NBD))
	done := make(chan *client.Call, 1)
	c.Start(&client.Call{Op: block.OpWrite, Data: page(2), Done: done})
	cli(t, other, "detach", "v")
	testkit.Eventually(t, time.Minute, "the write ends", func() bool { return len(done) == 1 })
	if (<-done).Err == nil {
		t.Error("a write succeeded after the detach")
	}
	testkit.Check(t, other.In.HealPorts(primary.Ports.NBD))
	r.uris, err = other.Attach(t.Context(), "v")
	testkit.Check(t, err)
	r.holds(t, other, 1)
}
