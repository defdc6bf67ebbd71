package cluster_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// latencies returns the replicas of the volume v by node, as `volume show` has them.
func latencies(t *testing.T, s *cluster.Server) map[string]view.Replica {
	t.Helper()
	var shown view.Details
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "show", "v", "-o", "json")), &shown))
	byNode := map[string]view.Replica{}
	for _, m := range shown.ReplicaList {
		byNode[m.Node] = m
	}
	return byNode
}

// TestWhyIsMyVolumeSlow delays the disk of n2 and the link to n3, and then holds a flush.
func TestWhyIsMyVolumeSlow(t *testing.T) {
	t.Parallel()
	const delay = 0.2 // seconds
	c := rig.Start(t, rig.Spec{Flags: []string{"--fault-injection"}})
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	uris := volume(t, n1, "v", "16MiB", "--replicas", "3", "--rack", n1.Rack)
	conn := rig.Dial(t, n1, uris)
	testkit.Check(t, conn.WriteDurable(noise(1, 0, rig.BlockSize), 0))
	cli(t, n1, "volume", "move", "v", "--to", "n1")
	c.AwaitInSync(t, "v", 3)

	arm(t, n2, `{"point":"disk.sync","delay":"200ms"}`)
	arm(t, n3, `{"point":"link.request","delay":"200ms"}`)
	w := rig.StartWriter(t, conn, rig.Load{Offsets: []int64{0}, Durable: true})
	testkit.Eventually(t, time.Minute, "a slow disk differs from a slow link", func() bool {
		m := latencies(t, n1)
		return m["n1"].Latency.Write > 0 && m["n1"].Latency.Flush < delay/2 && m["n1"].DiskLatency.Probe > 0 &&
			m["n2"].Latency.Flush >= delay && m["n2"].DiskLatency.Flush >= delay &&
			m["n3"].Latency.Write >= delay && m["n3"].DiskLatency.Write > 0 && m["n3"].DiskLatency.Write < delay/2
	})
	t.Log(cli(t, n1, "volume", "show", "v"), cli(t, n1, "disk", "list"))
	var disks []struct {
		Node    string
		Latency view.Latency
	}
	testkit.Check(t, json.Unmarshal([]byte(cli(t, n1, "disk", "list", "-o", "json")), &disks))
	if d := disks[1]; d.Node != "n2" || d.Latency.Flush < delay {
		t.Errorf("the disks are %+v", disks)
	}
	if metric(t, n2, "gabion_disk_timed_seconds_total", `op="flush"`) < delay || metric(t, n1, "gabion_peer_timed_seconds_total", `op="write"`, `server="n3"`) < delay {
		t.Error("the metrics lack the delays")
	}
	w.Stop(t)
	disarm(t, n2)
	disarm(t, n3)

	// All replicas are equally slow, so none is given up.
	arm(t, n1, `{"point":"primary.flush","hold":true}`)
	flushed := make(chan error, 1)
	go func() { flushed <- conn.WriteDurable(noise(2, 0, rig.BlockSize), 0) }()
	testkit.Eventually(t, time.Minute, "the status names the wait", func() bool {
		return strings.Contains(cli(t, n1, "status", "-o", "json"), "for a flush of the replica on disk n1:")
	})
	t.Log(cli(t, n1, "status"), cli(t, n1, "volume", "show", "v"))
	testkit.Eventually(t, time.Minute, "the unfinished flush has a latency", func() bool { return latencies(t, n1)["n1"].Latency.Flush >= 5 })
	if list := cli(t, n1, "volume", "list", "--health", "slow"); !strings.Contains(list, uris.VolumeID()) {
		t.Errorf("the slow volumes are:\n%s", list)
	}
	var waited float64
	for _, s := range c.Servers {
		waited += metric(t, s, "gabion_volume_wait_seconds", `waits_for="flush"`, `server="n1"`)
	}
	if waited < 5 {
		t.Errorf("the metrics have a wait of %v s", waited)
	}
	disarm(t, n1)
	testkit.Check(t, <-flushed)
	testkit.Eventually(t, time.Minute, "the wait is over", func() bool { return !strings.Contains(cli(t, n1, "status", "-o", "json"), "VolumeSlow") })

	before := metric(t, n1, "gabion_volume_reconnects_total", `kind="link"`)
	n3.Kill()
	testkit.Check(t, n3.Start(t.Context()))
	testkit.Eventually(t, time.Minute, "the new link is counted", func() bool {
		return metric(t, n1, "gabion_volume_reconnects_total", `kind="link"`) > before
	})
}
