package cluster_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Four volumes at depth 128 offer rotating disks four seconds of work at a time, for two minutes.
// Their reads all go to n1. A fifth volume writes lightly, with its primary elsewhere.
func TestBusyDisksKeepTheirReplicas(t *testing.T) {
	t.Parallel()
	needRoot(t)
	const size, depth, phase = 8 * mib, 128, 40 * time.Second
	var spec rig.Spec
	for range 3 {
		disk := loopdisk.MountPaced(t, 1<<30)
		disk.SetPace(loopdisk.Pace{Seek: 8 * time.Millisecond})
		spec.Overrides = append(spec.Overrides, cluster.Options{Disks: []string{disk.Point}})
	}
	c := rig.Start(t, spec)
	n1, content := c.Servers[0], noise(1, 0, size)
	filled := func(name string, primary *cluster.Server) *client.Client {
		uris := volume(t, n1, name, "8MiB", "--replicas", "3")
		conn := rig.Dial(t, primary, uris)
		testkit.Check(t, conn.WriteDurable(content, 0))
		testkit.Check(t, conn.Close())
		cli(t, n1, "volume", "move", name, "--to", primary.Node)
		c.AwaitInSync(t, name, 3)
		return rig.Dial(t, primary, uris)
	}
	busy := []*client.Client{filled("a", n1), filled("b", n1), filled("c", n1), filled("d", n1)}
	light := filled("light", c.Servers[1])
	c.AwaitVoters(t)
	losses := func() []event { return eventsOf(t, n1, metadata.MemberLeft, metadata.PrimaryGranted) }
	before := len(losses())

	for _, writers := range []int{0, 4, 2} {
		w := rig.StartWriter(t, light, rig.Load{Offsets: []int64{0}, Rate: 5})
		var load errgroup.Group
		io, end := c.IO(t), time.Now().Add(phase)
		for i, conn := range busy {
			for _, off := range rig.Scatter(0, size, depth) {
				load.Go(func() error { return accessUntil(end, conn, i < writers, content[off:][:rig.BlockSize], off) })
			}
		}
		err := load.Wait()
		if lost := losses()[before:]; len(lost) > 0 || err != nil {
			t.Fatalf("with %d writers: error %v, events %+v", writers, err, lost)
		}
		t.Logf("with %d writers: disks %+v, light volume %+v", writers, c.IO(t).Sub(io), w.Stop(t))
	}
}

// accessUntil writes or verifies one block again and again.
func accessUntil(end time.Time, conn *client.Client, write bool, content []byte, off int64) error {
	access, p := conn.ReadAt, bytes.Clone(content)
	if write {
		access = conn.WriteAt
	}
	for time.Now().Before(end) {
		if _, err := access(p, off); err != nil {
			return err
		}
		if !bytes.Equal(p, content) {
			return fmt.Errorf("wrong data at %d", off)
		}
	}
	return nil
}
