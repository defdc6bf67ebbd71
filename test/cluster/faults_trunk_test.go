package cluster_test

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/crowd"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// One volume meets an obstacle, and the others on its event loop and trunks advance while that
// lasts. No client reconnects. The test is not parallel, because its load takes all the CPU time of
// a small machine.
func TestTrunksIsolateVolumes(t *testing.T) {
	shared, own := hangingDisk(t), []*loopdisk.Disk{hangingDisk(t), hangingDisk(t), hangingDisk(t)}
	spec := siteSpec(3, rig.SmallestXFS)
	spec.Overrides = crowd.WithLoops(1)
	spec.Overrides[2].Disks = []string{shared.Point}
	c := rig.Start(t, spec)
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	load := crowd.Start(t, c, func(t testing.TB, u cluster.URIs) *client.Client { return rig.Dial(t, n1, u) })
	load.AwaitTrunks(t, n2, n3)

	// neighbour starts a volume whose requests are shallow for long enough to join the loop.
	neighbour := func(t *testing.T, name string, flags ...string) (cluster.URIs, *rig.Writer) {
		u := volume(t, n1, name, "96MiB", append([]string{"--replicas", "3", "--rack", n1.Rack}, flags...)...)
		w := rig.StartWriter(t, rig.Dial(t, n1, u), rig.Load{Offsets: rig.Scatter(0, 32*mib, 8192), Depth: 6, Durable: true})
		cli(t, n1, "volume", "move", name, "--to", n1.Node) // pins it
		w.Await(t, 64)
		return u, w
	}
	// advanceWhile requires a volume's metric to be positive before and after the others advance.
	advanceWhile := func(t *testing.T, u cluster.URIs, name string, labels ...string) {
		stands := func() bool { return metric(t, n1, name, append(labels, u.VolumeID())...) > 0 }
		testkit.Eventually(t, time.Minute, "the obstacle arises", stands)
		load.AwaitTrunks(t, n2, n3)
		testkit.Eventually(t, time.Minute, "the obstacle still stands", stands)
	}
	inOrder(t, []step{
		{"rate limit", func(t *testing.T) {
			u, w := neighbour(t, "limited", "--iops", "100")
			advanceWhile(t, u, "gabion_volume_held_requests", `reason="limit"`)
			cli(t, n1, "volume", "set", "limited", "--iops", "unlimited")
			w.Stop(t)
		}},
		{"bulk copy", func(t *testing.T) {
			u, w := neighbour(t, "copied", "--replicas", "2")
			writeNoise(t, connect(t, n1, u), 1, 32*mib, 96*mib)
			cli(t, n1, "rebalance", "limit", "1MiB")
			cli(t, n1, "volume", "set", "copied", "--replicas", "3")
			copied := func() float64 { return metric(t, n1, "gabion_volume_copied_bytes_total", u.VolumeID()) }
			testkit.Eventually(t, time.Minute, "the copy begins", func() bool { return copied() > 0 })
			load.AwaitTrunks(t, n2, n3)
			if copied() >= 64*mib {
				t.Error("the others advanced only after the copy")
			}
			cli(t, n1, "rebalance", "limit", "none")
			w.Stop(t)
			(&site{c}).awaitHealthy(t)
			(&racks{c, u}).identical(t)
		}},
		{"full disks", func(t *testing.T) { // the others only overwrite
			u, w := neighbour(t, "growing")
			release2, release3 := exhaust(t, n2), exhaust(t, n3)
			advanceWhile(t, u, "gabion_volume_requests", `state="space"`)
			release2()
			release3()
			w.Stop(t)
		}},
		{"all disks of one volume hang", func(t *testing.T) {
			cli(t, n1, "rebalance", "pause") // the others stay on the first disks
			for i, d := range own {
				cli(t, n1, "disk", "add", c.Servers[i].Node, d.Point, "--type", "own")
			}
			_, w := neighbour(t, "stuck", "--type", "own")
			for _, d := range own {
				defer d.Resume()
				testkit.Check(t, d.Hang())
			}
			testkit.Eventually(t, time.Minute, "the primary's disk hangs", func() bool { return metric(t, n1, "gabion_disk_hung") > 0 })
			before := w.Progress().Writes
			load.AwaitTrunks(t, n2, n3)
			if w.Progress().Writes != before {
				t.Error("the volume on the hung disks has advanced")
			}
			for _, d := range own {
				testkit.Check(t, d.Resume())
			}
			w.Stop(t)
		}},
		{"the disk of one trunk hangs", func(t *testing.T) {
			load.AwaitInSync(t, 3)
			defer shared.Resume()
			testkit.Check(t, shared.Hang())
			load.AwaitInSync(t, 2)
			load.AwaitTrunks(t, n2)
			testkit.Check(t, shared.Resume())
			load.AwaitInSync(t, 3)
			load.AwaitTrunks(t, n3)
		}},
	})
	load.Stop(t)
}

// The network silently drops the packets of busy trunks. The volumes advance meanwhile, lose no
// write, and use trunks again afterwards.
func TestTrunksSurvivePartitions(t *testing.T) {
	if !ownNetwork(t) {
		return
	}
	c := rig.Start(t, rig.Spec{Namespaces: true, Overrides: crowd.WithLoops(1)})
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	load := crowd.Start(t, c, c.Follow)
	load.AwaitTrunks(t, n2, n3)
	partition := func(s *cluster.Server) func(*testing.T) {
		return func(t *testing.T) {
			c.AwaitVoters(t)
			testkit.Check(t, s.In.Cut())
			load.Advance(t)
			testkit.Check(t, s.In.Heal())
			load.AwaitInSync(t, 3)
			load.MoveTo(t, n1)
			load.AwaitTrunks(t, n2, n3)
		}
	}
	inOrder(t, []step{{"secondary", partition(n3)}, {"primary", partition(n1)}})
	load.Stop(t)
}
