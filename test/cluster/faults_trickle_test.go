package cluster_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A replica that is out resyncs through a port that needs a minute for each MiB.
func TestTricklingResyncDelaysNoClient(t *testing.T) {
	const (
		trickle = 16 << 10
		healthy = 512 << 10 // two seconds for each MiB
		missed  = 4 * mib
		// The two seconds, and as much again and more for a busy machine.
		longestDelay = 8 * time.Second
	)
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	testkit.Need(t, "tc", "nsenter")
	c := &saturated{Cluster: rig.Start(t, rig.Spec{Namespaces: true, Jumbo: true})}
	n1, n3 := c.Servers[0], c.Servers[2]
	c.AwaitVoters(t)
	c.add(t, 1, 16*mib, n1, n1)
	c.AwaitInSync(t, "v0", 3)
	v, data := c.volumes[0], noise(2, 0, missed)
	n3.Kill()
	testkit.Check(t, v.conn.WriteDurable(data, 0))
	testkit.Check(t, n3.In.Trickle(n3.Ports.Replica, trickle))
	testkit.Check(t, n3.Start(t.Context()))

	var causes []describedCause
	var slowest time.Duration
	defer func() { t.Logf("the slowest request took %v; the last causes: %+v", slowest, causes) }()
	timed := func(request func() error) {
		began := time.Now()
		testkit.Check(t, request())
		if slowest = max(slowest, time.Since(began)); slowest > longestDelay {
			t.Fatal("a request has waited for a replica that is out")
		}
	}
	testkit.Eventually(t, 2*time.Minute, "the status tells of the pause", func() bool {
		p := make([]byte, rig.BlockSize)
		timed(func() error {
			_, err := v.conn.ReadAt(p, 0)
			return err
		})
		timed(func() error { return v.conn.WriteDurable(p, 8*mib) })
		_, causes = statusAt(t, n1)
		return slices.ContainsFunc(causes, func(x describedCause) bool { return strings.Contains(x.NextStep, "paused") })
	})
	if text := cli(t, n1, "status"); strings.Contains(text, "No action is required") {
		t.Errorf("the status:\n%s", text)
	}

	testkit.Check(t, n3.In.Trickle(n3.Ports.Replica, healthy))
	w := rig.StartWriter(t, v.conn, rig.Load{Offsets: rig.Scatter(8*mib, 9*mib, 16), Rate: 5, Durable: true})
	c.AwaitInSync(t, v.name, 3)
	w.Stop(t)
	got := make([]byte, missed)
	if err := rig.ReadReplica(n3.Disks[0], v.uris.VolumeID(), got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the replica lacks what it missed; error: %v", err)
	}
}
