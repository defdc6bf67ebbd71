package cluster_test

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// cost is the device I/O for each request and replica.
type cost struct{ kib, flushes, reads float64 }

// costOf counts the I/O of the requests that work makes on the volume v.
func costOf(t *testing.T, c *rig.Cluster, what string, work func(*client.Client) (requests int)) (got cost) {
	t.Helper()
	useVolume(t, c.Servers[0], "v", func(conn *client.Client) {
		before := c.IO(t)
		n := float64(work(conn) * len(c.Servers))
		io := c.IO(t).Sub(before)
		got = cost{float64(io.ReadBytes+io.WrittenBytes) / 1024 / n, float64(io.Flushes) / n, float64(io.Reads) / n}
	})
	t.Logf("%s: %.1f KiB, %.2f flushes and %.2f reads", what, got.kib, got.flushes, got.reads)
	return got
}

func TestCommitsCostTheSameBetweenBackups(t *testing.T) {
	t.Parallel()
	for _, size := range []int64{64 * mib, 640 * mib} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			t.Parallel()
			r := startRecorded(t, size)
			commits := func(c *client.Client) (n int) {
				for n < 1000 {
					n += r.commit(t, c)
				}
				return n
			}
			without := costOf(t, r.Cluster, "without backups", commits)
			r.vault.create(t, r.Servers[0], "v")
			r.awaitNoLayers(t)
			if with := costOf(t, r.Cluster, "between backups", commits); with.kib > 1.1*without.kib || with.flushes > 1.1*without.flushes {
				t.Error("that is over a tenth more")
			}
		})
	}
}

func TestGrowingLogCommitsWithOneFlush(t *testing.T) {
	t.Parallel()
	for _, commits := range []int{512, 5120} {
		t.Run(fmt.Sprint(commits), func(t *testing.T) {
			t.Parallel()
			c := rig.Start(t, rig.Spec{Disks: rig.XFS(rig.SmallestXFS)})
			cli(t, c.Servers[0], "volume", "create", "v", "--size", "256MiB", "--replicas", "3")
			log := func(first, count int) func(*client.Client) int {
				return func(conn *client.Client) int {
					for n := first; n < first+count; n++ {
						testkit.Must(conn.WriteAt(noise(1, int64(n), databasePage), int64(n)*databasePage))
						testkit.Check(t, conn.Flush())
					}
					return count
				}
			}
			costOf(t, c, "the first commit", log(0, 1))
			if costOf(t, c, "a growing log", log(1, commits)).flushes > 1.1 {
				t.Error("that is more than 1.1 flushes")
			}
		})
	}
}

func TestPartialBlockIsReadOnce(t *testing.T) {
	t.Parallel()
	c := rig.Start(t, rig.Spec{Disks: rig.XFS(rig.SmallestXFS)})
	cli(t, c.Servers[0], "volume", "create", "v", "--size", "16MiB", "--replicas", "3", "--block-size", "512")
	writes := func(off int64, length int) func(*client.Client) int {
		return func(conn *client.Client) int {
			for n := range int64(128) {
				testkit.Must(conn.WriteAt(noise(1, n, 64<<10)[:length], n*64<<10+off))
			}
			return 128
		}
	}
	costOf(t, c, "whole blocks", writes(0, 64<<10))
	for length, edges := range map[int]float64{512: 1, 4096: 2, 32 << 10: 2} {
		if costOf(t, c, fmt.Sprint(length, " misaligned bytes"), writes(512, length)).reads > edges+0.1 {
			t.Errorf("the write has only %v partial blocks", edges)
		}
	}
}
