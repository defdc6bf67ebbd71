package cluster_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A full volume gets two scattered writes a second. One secondary misses some backups, and later crashes.
func TestReturnsReadWhatTheyMissed(t *testing.T) {
	t.Parallel()
	small := int64(scaled(32, 100)) * mib
	for size, backups := range map[int64]int{small: 10, 10 * small: 1} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			t.Parallel()
			returnUnderLoad(t, size, backups)
		})
	}
}

func returnUnderLoad(t *testing.T, size int64, backups int) {
	c := rig.Start(t, rig.Spec{Disks: rig.XFS(2*size + rig.SmallestXFS)})
	u, err := c.Servers[0].Volume(t.Context(), "v", fmt.Sprint(size), "--replicas", "3")
	testkit.Check(t, err)
	conn := c.Follow(t, u)
	for off := int64(0); off < size; off += mib {
		testkit.Must(conn.WriteAt(bytes.Repeat(noise(1, off, 4096), mib/4096), off))
	}
	offsets := rig.Scatter(0, size, 1000)
	seeded(t).Shuffle(len(offsets), func(a, b int) { offsets[a], offsets[b] = offsets[b], offsets[a] })
	w := rig.StartWriter(t, conn, rig.Load{Offsets: offsets, Rate: 2})
	c.AwaitVoters(t)
	primary := c.Primary(t, "v")
	secondary := c.Servers[slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s != primary })]
	snapshots := func() []string { return snapshotNames(t, primary, "v") }
	returns := func(what string) {
		w.Await(t, 2)
		before := c.IO(t)
		testkit.Check(t, secondary.Start(t.Context()))
		for _, name := range append(snapshots(), "v") {
			c.AwaitInSync(t, name, 3)
		}
		read := c.IO(t).Sub(before).ReadBytes
		if t.Logf("the return %s read %.1f MiB", what, float64(read)/mib); read >= size/5 {
			t.Error("that is a fifth of the volume or more")
		}
	}

	vault, _ := directoryVault(t)
	vault.create(t, primary, "v")
	w.Await(t, max(1, 90-w.Progress().Writes)) // the fill is no longer recent
	testkit.Check(t, secondary.Stop())
	for range backups {
		w.Await(t, 1)
		vault.create(t, primary, "v")
	}
	if kept := snapshots(); len(kept) > 0 {
		t.Errorf("the backups have left the snapshots %v", kept)
	}
	returns("after backups")

	w.Await(t, 60)
	secondary.Kill()
	returns("after a crash")
	w.Stop(t)
}
