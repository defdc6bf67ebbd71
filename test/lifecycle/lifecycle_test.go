// Package lifecycle takes one volume through its life on three real servers. It is the system test
// of the quick tier.
package lifecycle

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	size, grownSize = 16 << 20, 32 << 20
	blocks          = 64 // that the writer overwrites; the volume's first block is not among them
)

func TestMain(m *testing.M) { os.Exit(rig.Main(m.Run)) }

// Where the test cannot mount XFS, it uses directories as disks and takes no snapshot.
func TestLifeCycle(t *testing.T) {
	spec := rig.Spec{TLS: true}
	t.Run("XFS is available", func(t *testing.T) {
		loopdisk.MountTemp(t, "xfs")
		spec.Disks = rig.XFS(512 << 20)
	})
	snapshots := spec.Disks != nil
	c := rig.Start(t, spec)
	n1 := c.Servers[0]

	t.Log("create and write")
	u, err := n1.Volume(t.Context(), "v", "16MiB", "--replicas", "3")
	testkit.Check(t, err)
	device := c.Follow(t, u)
	w := rig.StartWriter(t, device, rig.Load{Offsets: rig.Scatter(rig.BlockSize, size, blocks), Rate: 200, Depth: 4, ReadBack: true})
	testkit.Check(t, device.WriteDurable(filled('a'), 0))
	w.Await(t, blocks)
	if snapshots {
		t.Log("snapshot")
		gabion(t, n1, "snapshot", "create", "v", "s")
	}

	t.Log("kill the primary")
	c.AwaitVoters(t)
	c.AwaitInSync(t, "v", 3)
	primary := c.Primary(t, "v")
	primary.Kill()
	testkit.Check(t, device.WriteDurable(filled('b'), 0)) // only a resync brings this to the old primary
	w.Await(t, blocks)
	c.AwaitInSync(t, "v", 2)

	t.Log("resync")
	testkit.Check(t, primary.Start(t.Context()))
	c.AwaitInSync(t, "v", 3)

	t.Log("resize")
	gabion(t, n1, "volume", "resize", "v", "--size", "32MiB")
	w.Await(t, blocks)

	t.Log("verify")
	w.Stop(t)
	testkit.Check(t, device.Close())
	device = c.Follow(t, u) // a client learns the size when it connects
	testkit.Check(t, device.WriteDurable(filled('c'), grownSize-rig.BlockSize))
	expectBlock(t, device, 0, 'b')
	expectBlock(t, device, grownSize-rig.BlockSize, 'c')
	c.AwaitInSync(t, "v", 3)
	expectEqualReplicas(t, c, device, u.VolumeID())
	testkit.Check(t, device.Close())
	if snapshots {
		u, err := n1.Attach(t.Context(), "s")
		testkit.Check(t, err)
		snapshot := rig.Dial(t, n1, u)
		expectBlock(t, snapshot, 0, 'a')
		testkit.Check(t, snapshot.Close())
		gabion(t, n1, "detach", "s")
		gabion(t, n1, "snapshot", "delete", "s")
	}

	t.Log("delete")
	gabion(t, n1, "detach", "v")
	gabion(t, n1, "volume", "delete", "v")
	testkit.Check(t, n1.PurgeDeleted(t.Context()))
	for _, s := range c.Servers {
		testkit.Eventually(t, time.Minute, s.Node+" has deleted its images", func() bool {
			return len(testkit.Must(filepath.Glob(s.Disks[0]+"/volumes/*")))+len(testkit.Must(filepath.Glob(s.Disks[0]+"/snapshots/*"))) == 0
		})
	}
}

func gabion(t *testing.T, s *cluster.Server, args ...string) {
	t.Helper()
	_, err := s.CLI(t.Context(), args...)
	testkit.Check(t, err)
}

func filled(b byte) []byte { return bytes.Repeat([]byte{b}, rig.BlockSize) }

func imagePath(s *cluster.Server, volumeID string) string {
	return filepath.Join(s.Disks[0], "volumes", volumeID, "head.img")
}

func expectBlock(t *testing.T, device *client.Client, off int64, want byte) {
	t.Helper()
	got := make([]byte, rig.BlockSize)
	if _, err := device.ReadAt(got, off); err != nil || !bytes.Equal(got, filled(want)) {
		t.Fatalf("the block at %d starts with %.8q, want all %q; error: %v", off, got, want, err)
	}
}

func expectEqualReplicas(t *testing.T, c *rig.Cluster, device *client.Client, volumeID string) {
	t.Helper()
	want := make([]byte, grownSize)
	_, err := device.ReadAt(want, 0)
	testkit.Check(t, err)
	for _, s := range c.Servers {
		if got, err := os.ReadFile(imagePath(s, volumeID)); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("the replica on %s differs from what the client reads; error: %v", s.Node, err)
		}
	}
}
