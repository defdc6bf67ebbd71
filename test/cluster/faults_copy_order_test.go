package cluster_test

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A server misses two snapshots, one in each of two outages. The first then still has the dirty bits of
// its resync, and is the reference of the second. If they wait for each other, the second gives up after
// a minute, and is compared in full.
func TestSnapshotsResyncAfterASecondCrash(t *testing.T) {
	const size = 48 * mib
	t.Parallel()
	c := &saturated{Cluster: rig.Start(t, rig.Spec{BootstrapFlags: []string{"--extent-size", "4MiB"}})}
	n1, n3 := c.Servers[0], c.Servers[2]
	c.AwaitVoters(t)
	c.add(t, 1, size, n1, n1)
	v := c.volumes[0]
	for off := int64(0); off < size; off += mib {
		testkit.Must(v.conn.WriteAt(noise(2, off, mib), off))
	}
	c.AwaitInSync(t, v.name, 3)
	cli(t, n1, "snapshot", "create", v.name, "s0")
	miss := func(snapshot string, writes int64, length int) (resynced time.Duration) {
		n3.Kill()
		for i := range writes {
			testkit.Check(t, v.conn.WriteDurable(noise(3, writes+i, length), i*4*mib))
		}
		cli(t, n1, "snapshot", "create", v.name, snapshot)
		testkit.Check(t, n3.Start(t.Context()))
		began := time.Now()
		for _, name := range []string{v.name, snapshot, "s1"} {
			c.AwaitInSync(t, name, 3)
		}
		return time.Since(began)
	}
	miss("s1", 8, mib)
	if took := miss("s2", 1, 2*rig.BlockSize); took > 45*time.Second {
		t.Errorf("the resyncs took %v", took)
	}
}
