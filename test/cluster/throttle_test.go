package cluster_test

import (
	"bytes"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// limit sets a volume's limits, and waits until its primary reports the new IOPS limit.
func limit(t *testing.T, primary *cluster.Server, iops string, want float64, flags ...string) {
	t.Helper()
	cli(t, primary, append([]string{"volume", "set", "v", "--iops", iops}, flags...)...)
	testkit.Eventually(t, time.Minute, "the primary knows the limit", func() bool { return metric(t, primary, "gabion_volume_iops_limit") == want })
}

// pipeline sends n writes of p to consecutive ranges without waiting, and then awaits all replies.
func pipeline(r *raw, off int64, n int, p []byte) error {
	for i := range n {
		if _, err := r.send(cmdWrite, 0, off+int64(i*len(p)), len(p), p); err != nil {
			return err
		}
	}
	for range n {
		if _, err := r.receive(nil); err != nil {
			return err
		}
	}
	return nil
}

// A limit is an upper bound on speed, so a slow machine cannot fail these steps.
func TestVolumeRateLimits(t *testing.T) {
	r := startWithVolume(t, "64MiB", rig.Spec{})
	n1, n2 := r.Servers[0], r.Servers[1]
	direct := connect(t, n1, r.uris)
	writeNoise(t, direct, 1, 0, 64*mib)
	inOrder(t, []step{
		{"all connections share the limit", func(t *testing.T) {
			limit(t, n1, "100", 100)
			began := time.Now()
			var clients errgroup.Group
			for i, s := range r.Servers {
				c := connect(t, s, r.uris)
				clients.Go(func() error { return pipeline(c, int64(i)*mib, 100, page(1)) })
			}
			testkit.Check(t, clients.Wait())
			if took := time.Since(began); took < 2400*time.Millisecond {
				t.Errorf("300 requests took %v; the limit and the burst allow them in 2.5 s", took)
			}
			if metric(t, n1, "gabion_volume_throttled_seconds_total") == 0 {
				t.Error("no time counts as throttled")
			}
		}},
		{"a backlog follows a handover, and ends with the limit", func(t *testing.T) {
			limit(t, n1, "200", 200, "--throughput", "5")
			var stop atomic.Bool
			defer stop.Store(true)
			done := running(func() (err error) { // the backlog lasts however long the move takes
				for err == nil && !stop.Load() {
					err = pipeline(direct, 0, 60, bytes.Repeat([]byte{2}, mib))
				}
				return err
			})
			waits := func(s *cluster.Server) func() bool {
				return func() bool { return metric(t, s, "gabion_volume_held_requests", `reason="limit"`) > 0 }
			}
			testkit.Eventually(t, time.Minute, "requests wait", waits(n1))
			cli(t, n1, "volume", "move", "v", "--to", n2.Node)
			testkit.Eventually(t, time.Minute, "requests wait at the new primary", waits(n2))
			stop.Store(true)
			limit(t, n2, "unlimited", 0, "--throughput", "unlimited")
			finish(t, "the writes", done)
			got := make([]byte, 4096)
			if err := direct.read(60*mib-4096, got); err != nil || !bytes.Equal(got, page(2)) {
				t.Errorf("the last write is missing: %v", err)
			}
		}},
		{"an unbounded device exceeds the limit, through a relay", func(t *testing.T) {
			limit(t, n2, "100", 100, "--throughput", "5")
			d := connectDevice(t, n1, r.uris, 1)
			var sockets errgroup.Group
			for i, socket := range d.sockets {
				sockets.Go(func() error { return pipeline(socket, int64(i)*16*mib, 128, make([]byte, 128<<10)) })
			}
			testkit.Check(t, sockets.Wait())
			if metric(t, n2, "gabion_volume_limit_overruns_total") == 0 {
				t.Error("no overrun was counted")
			}
		}},
	})
}

// The quiet volume's primary is on another server, so only the replica can tell of it.
func TestVolumeYieldsToANeighbourOnARemoteDisk(t *testing.T) {
	c := rig.New(rig.Spec{})
	n1, n2 := c.Add(t), c.Add(t)
	noisy := connect(t, n1, volume(t, n1, "v", "64MiB", "--replicas", "2", "--rack", n1.Rack))
	quiet := connect(t, n2, volume(t, n2, "quiet", "64MiB", "--rack", n2.Rack))
	writeNoise(t, noisy, 1, 0, 32*mib)
	var stop atomic.Bool
	var clients errgroup.Group
	for client, p := range map[*raw][]byte{quiet: page(1), noisy: make([]byte, mib)} {
		clients.Go(func() (err error) {
			for err == nil && !stop.Load() {
				err = pipeline(client, 0, 16, p) // fits the window of a lone volume
			}
			return err
		})
	}
	defer func() {
		stop.Store(true)
		testkit.Check(t, clients.Wait())
	}()
	testkit.Eventually(t, 30*time.Second, "large writes yield", func() bool {
		return metric(t, n1, "gabion_volume_held_requests", `reason="sharing"`) > 0
	})
}
