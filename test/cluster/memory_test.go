package cluster_test

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// flood sends writes of 1 MiB as fast as the server takes them, until the test ends. It returns the
// count of those that have succeeded.
func flood(t *testing.T, s *cluster.Server, u cluster.URIs, off int64, p []byte) *atomic.Int64 {
	var both sync.WaitGroup
	t.Cleanup(both.Wait)
	r, written := connect(t, s, u), new(atomic.Int64)
	testkit.Check(t, r.SetDeadline(time.Time{}))
	both.Go(func() {
		for i, err := int64(0), error(nil); err == nil; i++ {
			_, err = r.send(cmdWrite, 0, off+i%4*mib, mib, p)
		}
	})
	both.Go(func() {
		for _, err := r.receive(nil); err == nil; _, err = r.receive(nil) {
			written.Add(1)
		}
	})
	return written
}

// Eight volumes with two replicas have slow disks, and a ninth does not. All clients connect to one
// server, which relays those whose primary is the other.
func TestMemoryDoesNotGrowWithConnections(t *testing.T) {
	const volumes, memoryLimit = 8, 256 * mib
	c := rig.New(rig.Spec{Flags: []string{"--fault-injection"}})
	limited := cluster.Options{Env: []string{fmt.Sprint("GOMEMLIMIT=", memoryLimit)}}
	n1, n2 := c.AddWith(t, limited), c.AddWith(t, limited)
	both := func(name string, labels ...string) float64 {
		return metric(t, n1, name, labels...) + metric(t, n2, name, labels...)
	}
	create := func(name string) cluster.URIs {
		u := volume(t, n1, name, "64MiB", "--replicas", "2", "--rack", n1.Rack)
		writeGives(t, connect(t, n1, u), 0, nil)
		return u
	}
	cli(t, n1, "rebalance", "pause") // neither server counts the replicas of a volume during its handover
	other, p := create("other"), noise(1, 0, mib)
	var slow []cluster.URIs
	for i := range volumes {
		slow = append(slow, create(fmt.Sprint("slow", i)))
		for _, s := range c.Servers {
			arm(t, s, fmt.Sprintf(`{"point":"disk.write","match":%q,"delay":"500ms"}`, slow[i].VolumeID()))
		}
	}
	measure := func(connections int) {
		for _, s := range c.Servers {
			resident := testkit.Must(cluster.RSS(s.PID()))
			if t.Logf("%d connections: %s has %d MiB", connections, s.Node, resident/mib); resident > memoryLimit {
				t.Errorf("%s exceeds GOMEMLIMIT", s.Node)
			}
		}
	}
	measure(0)

	var written []*atomic.Int64
	var onNBD, onLinks, waiting float64
	for _, connections := range []int{8, 80} {
		for i := len(written); i < connections; i++ {
			written = append(written, flood(t, n1, slow[i%volumes], int64(i/volumes)*4*mib, p))
		}
		testkit.Eventually(t, 2*time.Minute, "every connection makes progress", func() bool {
			onNBD = max(onNBD, metric(t, n1, "gabion_nbd_payload_bytes"))
			onLinks = max(onLinks, metric(t, n2, "gabion_replica_payload_bytes"))
			waiting = max(waiting, metric(t, n1, "gabion_memory_waiting_requests"))
			return !slices.ContainsFunc(written, func(n *atomic.Int64) bool { return n.Load() < 2 })
		})
		testkit.Check(t, connect(t, n1, other).write(0, p))
		measure(connections)
	}
	budget := metric(t, n1, "gabion_memory_budget_bytes")
	if budget != memoryLimit/2 || min(onNBD, onLinks, waiting) == 0 || max(onNBD, onLinks) > budget {
		t.Errorf("of %v bytes, NBD had %v and links %v, and %v requests waited", budget, onNBD, onLinks, waiting)
	}
	if in := both("gabion_volume_members", `state="in"`); in != 2*(volumes+1) {
		t.Errorf("%v replicas are in sync", in)
	}
}
