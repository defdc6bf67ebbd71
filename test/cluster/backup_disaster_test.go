package cluster_test

import (
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/s3test"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestBackupSurvivesTheCluster(t *testing.T) {
	t.Parallel()
	v, _ := directoryVault(t)
	backUpAndDestroy(t, v)
}

func TestS3BackupSurvivesTheCluster(t *testing.T) {
	store := s3test.Start(t)
	key := filepath.Join(tempDir(t), "key")
	testkit.Check(t, os.WriteFile(key, []byte("a passphrase that is long enough for a test\n"), 0o600))
	backUpAndDestroy(t, vault{"--target", "s3://" + store.Bucket + "/prod", "--endpoint", store.Endpoint, "--credentials-file", store.CredentialsFile, "--key-file", key})
}

// backUpAndDestroy backs up a volume of a cluster with TLS twice while it is written, and once
// afterwards. It destroys the cluster, and restores the last incremental backup into a file and into a new cluster.
func backUpAndDestroy(t *testing.T, v vault) {
	const size = 48 * mib
	old := startWithVolume(t, "48MiB", rig.Spec{
		TLS:   true,
		Disks: rig.XFS(2 * rig.SmallestXFS),
		Flags: []string{"--extent-size", "4MiB"},
	})
	c, random := old.Follow(t, old.uris), seeded(t)
	var writes atomic.Int64
	var stop atomic.Bool
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop.Store(true)
	writer.Go(func() {
		for !stop.Load() {
			off, n := random.Int64N(size/4096-16)*4096, 4096*(1+random.IntN(16))
			var err error
			if writes.Add(1)%4 == 0 {
				err = c.Trim(off, int64(n))
			} else {
				_, err = c.WriteAt(noise(random.Uint64(), off, n), off)
			}
			if err != nil {
				t.Errorf("the writer failed: %v", err)
				return
			}
		}
	})
	at := old.Servers[0]
	var backups []savedBackup
	for range 2 {
		before := writes.Load()
		testkit.Eventually(t, timeout, "it writes", func() bool { return writes.Load() > before+100 })
		backups = append(backups, v.create(t, at, "v"))
	}
	stop.Store(true)
	writer.Wait()
	last, want := v.create(t, at, "v"), make([]byte, size)
	for off := int64(0); off < size; off += mib {
		testkit.Must(c.ReadAt(want[off:][:mib], off))
	}
	if kept := snapshotNames(t, at, "v"); len(kept) > 0 {
		t.Fatalf("the backups have left the snapshots %v", kept)
	}

	for _, s := range old.Servers {
		s.Kill()
		testkit.Check(t, os.RemoveAll(filepath.Join(s.Dir, "data")))
		testkit.Check(t, os.RemoveAll(filepath.Join(s.Disks[0], "volumes")))
	}
	cli(t, at, v.command("delete", backups[0].ID)...)
	mentions(t, cli(t, at, v.command("verify", last.ID)...), "intact")
	file := filepath.Join(tempDir(t), "v.img")
	cli(t, at, v.command("restore", last.ID, "--file", file)...)
	sameBytes(t, "the restored file", bytesOfFile(t, file), want)

	fresh := start(t, "--default-replicas", "1")
	cli(t, fresh, v.command("restore", last.ID, "v", "--replicas", "1")...)
	sameBytes(t, "the restored volume", bytesOf(t, fresh, "v"), want)
}
