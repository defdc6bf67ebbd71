package cluster_test

import (
	cryptorand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// recorded is a full volume on three servers, whose backups follow its change records.
type recorded struct {
	*rig.Cluster
	vault   vault
	random  *rand.Rand
	want    []byte
	changed int64 // bytes since the last backup
}

func startRecorded(t *testing.T, size int64) *recorded {
	r := &recorded{Cluster: rig.Start(t, rig.Spec{Disks: rig.XFS(2*size + rig.SmallestXFS)}), random: seeded(t), want: noise(1, 0, int(size))}
	r.vault, _ = directoryVault(t)
	cli(t, r.Servers[0], "volume", "create", "v", "--size", fmt.Sprint(size), "--replicas", "3")
	useVolume(t, r.Servers[0], "v", func(c *client.Client) {
		for off := int64(0); off < size; off += mib {
			testkit.Must(c.WriteAt(r.want[off:][:mib], off))
		}
	})
	r.AwaitVoters(t)
	return r
}

// commit overwrites a hundredth of the pages, with a flush after each.
func (r *recorded) commit(t *testing.T, c *client.Client) (commits int) {
	t.Helper()
	pages := r.random.Perm(len(r.want) / databasePage)[:len(r.want)/databasePage/100]
	for _, n := range pages {
		page := r.want[n*databasePage:][:databasePage]
		testkit.Must(cryptorand.Read(page))
		testkit.Must(c.WriteAt(page, int64(n)*databasePage))
		testkit.Check(t, c.Flush())
		r.changed += databasePage
	}
	return len(pages)
}

func (r *recorded) change(t *testing.T, at *cluster.Server) {
	t.Helper()
	useVolume(t, at, "v", func(c *client.Client) { r.commit(t, c) })
}

// backUp requires that a backup reads at most so many bytes, and restores exactly.
func (r *recorded) backUp(t *testing.T, what string, at *cluster.Server, limit int64) {
	t.Helper()
	b, file := r.vault.create(t, at, "v"), filepath.Join(tempDir(t), "v.img")
	if t.Logf("%s: %d bytes changed, and the backup read %d", what, r.changed, b.Read); b.Read > limit {
		t.Errorf("that is more than %d bytes", limit)
	}
	cli(t, at, r.vault.command("restore", b.ID, "--file", file)...)
	sameBytes(t, what, bytesOfFile(t, file), r.want)
	r.changed = 0
}

func (r *recorded) requireNoSnapshot(t *testing.T) {
	t.Helper()
	if left := snapshotNames(t, r.Servers[0], "v"); len(left) > 0 {
		t.Errorf("the backup has left the snapshots %v", left)
	}
}

func TestBackupsFollowTheChangeRecords(t *testing.T) {
	t.Parallel()
	small := int64(scaled(16, 100)) * mib
	for _, size := range []int64{small, 10 * small} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			t.Parallel()
			r := startRecorded(t, size)
			r.backUp(t, "the first backup", r.Servers[0], size)
			r.requireNoSnapshot(t)

			for _, s := range r.Servers {
				r.change(t, s)
				testkit.Check(t, s.Stop())
				r.change(t, r.other(s))
				testkit.Check(t, s.Start(t.Context()))
				r.AwaitInSync(t, "v", 3)
			}
			r.backUp(t, "a restart of each server", r.Servers[0], r.changed)
			r.requireNoSnapshot(t)

			for _, crashes := range []string{"the primary", "a secondary"} {
				victim := r.Primary(t, "v")
				if crashes == "a secondary" {
					victim = r.other(victim)
				}
				r.change(t, victim)
				victim.Kill()
				r.change(t, r.other(victim))
				r.backUp(t, "a crash of "+crashes, r.other(victim), 2*r.changed)
				r.change(t, r.other(victim))
				testkit.Check(t, victim.Start(t.Context()))
				r.AwaitInSync(t, "v", 3)
				r.backUp(t, "the return of "+crashes, victim, 2*r.changed)
			}

			before := slices.Clone(r.want)
			cli(t, r.Servers[0], "snapshot", "create", "v", "before")
			r.change(t, r.Servers[0])
			r.backUp(t, "beside a snapshot", r.Servers[0], r.changed)
			cli(t, r.Servers[0], "snapshot", "revert", "v", "before", "--yes", "v")
			r.want = before
			r.backUp(t, "a revert", r.Servers[0], size)

			r.change(t, r.Servers[0])
			for _, s := range r.Servers {
				s.Kill()
			}
			for _, s := range r.Servers {
				testkit.Check(t, s.Launch())
			}
			for _, s := range r.Servers {
				testkit.Check(t, s.WaitReady(t.Context()))
			}
			r.AwaitInSync(t, "v", 3)
			r.backUp(t, "a crash of all servers", r.Servers[0], size)
		})
	}
}

func (r *recorded) other(s *cluster.Server) *cluster.Server {
	return r.Servers[(slices.Index(r.Servers, s)+1)%len(r.Servers)]
}

// awaitNoLayers waits until the disks have deleted the snapshots that the metadata no longer has.
func (r *recorded) awaitNoLayers(t *testing.T) {
	t.Helper()
	testkit.Eventually(t, timeout, "the disks have no snapshots", func() bool {
		return !slices.ContainsFunc(r.Servers, func(s *cluster.Server) bool {
			return len(testkit.Must(filepath.Glob(filepath.Join(s.Disks[0], "snapshots", "*", "*.log")))) > 0
		})
	})
}
