package cluster_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A volume is filled, and then rewritten by one block a second.
func TestRecoveryReadsFollowRecentWrites(t *testing.T) {
	t.Parallel()
	for _, size := range []int64{32 * mib, 320 * mib} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			t.Parallel()
			recoverUnderLoad(t, size)
		})
	}
}

func recoverUnderLoad(t *testing.T, size int64) {
	c := rig.Start(t, rig.Spec{Disks: rig.XFS(1 << 30)})
	u, err := c.Servers[0].Volume(t.Context(), "v", fmt.Sprint(size), "--replicas", "3")
	testkit.Check(t, err)
	conn := c.Follow(t, u)
	for off := int64(0); off < size; off += mib {
		_, err := conn.WriteAt(bytes.Repeat(noise(1, off, 4096), mib/4096), off)
		testkit.Check(t, err)
	}
	w := rig.StartWriter(t, conn, rig.Load{Offsets: []int64{5 * mib}, Rate: 1})
	// Comparisons continue in the background, so each count includes the next writes.
	readsLittle := func(what string, inSync int, event func()) {
		before := c.IO(t)
		event()
		w.Await(t, 2)
		c.AwaitInSync(t, "v", inSync)
		w.Await(t, 3)
		read := c.IO(t).Sub(before).ReadBytes
		if t.Logf("%s read %.1f MiB", what, float64(read)/mib); read > 16*mib {
			t.Error("that is more than 16 MiB")
		}
	}

	vault, _ := directoryVault(t)
	vault.create(t, c.Servers[0], "v")
	w.Await(t, 2)
	readsLittle("an incremental backup", 3, func() { vault.create(t, c.Servers[0], "v") })

	c.AwaitVoters(t)
	w.Await(t, max(1, 70-w.Progress().Writes)) // the fill is no longer recent
	primary := c.Primary(t, "v")
	secondary := c.Servers[slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s != primary })]
	readsLittle("the restart of a secondary", 3, func() {
		testkit.Check(t, secondary.Stop())
		w.Await(t, 2)
		testkit.Check(t, secondary.Start(t.Context()))
	})
	readsLittle("a failover", 2, primary.Kill)
	readsLittle("the return of the killed server", 3, func() { testkit.Check(t, primary.Start(t.Context())) })
	w.Stop(t)
}

// The writer returns to a block after 80 s, which is more than two checkpoints.
func TestScatteredOverwritesShareFlushes(t *testing.T) {
	t.Parallel()
	for _, size := range []int64{204 << 30, 2048 << 30} {
		t.Run(fmt.Sprint(size>>30, "GiB"), func(t *testing.T) {
			t.Parallel()
			const rate, blocks = 300, 80 * 300
			c := rig.Start(t, rig.Spec{Servers: 1, Disks: rig.XFS(4 << 30)})
			u, err := c.Servers[0].Volume(t.Context(), "v", fmt.Sprint(size), "--replicas", "1", "--durability", "flush")
			testkit.Check(t, err)
			conn, offsets := rig.Dial(t, c.Servers[0], u), rig.Scatter(0, size, blocks)
			writeBlocks(t, conn, offsets, 32, 0)
			before := c.IO(t)
			writeBlocks(t, conn, offsets, 1, time.Second/rate)
			flushes := c.IO(t).Sub(before).Flushes
			if t.Logf("%d flushes for %d overwrites", flushes, blocks); flushes >= blocks/10 {
				t.Error("that is 0.1 or more for each")
			}
		})
	}
}

// writeBlocks writes each block once, at an interval. Unlike a rig.Writer it catches up after a
// delay, and reads nothing back, which would leave the volume without writes.
func writeBlocks(t *testing.T, conn *client.Client, offsets []int64, depth int, interval time.Duration) {
	t.Helper()
	var writes errgroup.Group
	writes.SetLimit(depth)
	began, data := time.Now(), noise(1, 0, rig.BlockSize)
	for n, off := range offsets {
		time.Sleep(time.Until(began.Add(time.Duration(n) * interval)))
		writes.Go(func() error {
			_, err := conn.WriteAt(data, off)
			return err
		})
	}
	testkit.Check(t, writes.Wait())
	t.Logf("%d writes in %v", len(offsets), time.Since(began))
}
