package cluster_test

import (
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// imagesAndLogs returns the bytes that volumes and snapshots take on a server's first disk.
func imagesAndLogs(s *cluster.Server) (sum int64) {
	for _, dir := range []string{"volumes", "snapshots"} {
		_ = filepath.WalkDir(filepath.Join(s.Disks[0], dir), func(path string, _ fs.DirEntry, _ error) error {
			var st syscall.Stat_t
			if syscall.Stat(path, &st) == nil { // the server deletes files meanwhile
				sum += st.Blocks * 512
			}
			return nil
		})
	}
	return sum
}

// changeBoth writes the same noise to the start of a volume and of its expected content.
func changeBoth(t *testing.T, c *client.Client, want []byte, seed uint64, length int64) {
	t.Helper()
	for off := int64(0); off < length; off += mib {
		_, err := c.WriteAt(want[off:][:copy(want[off:], noise(seed, off, mib))], off)
		testkit.Check(t, err)
	}
	testkit.Check(t, c.Flush())
}

// The volume is preallocated, has an extent group that was never written, and is the base of a chain.
func TestFullDisksFreeTheReplicasOfADeletedVolume(t *testing.T) {
	t.Parallel()
	spec := siteSpec(2, rig.SmallestXFS)
	c := &site{rig.Start(t, spec)}
	ext4 := c.AddWith(t, cluster.Options{Disks: []string{rig.Mount(t, "ext4", 256*mib)}})
	c.AwaitVoters(t)
	s, want := c.Servers[1], make([]byte, 96*mib)
	change := func(seed uint64, length int64) {
		useVolume(t, s, "v", func(conn *client.Client) { changeBoth(t, conn, want, seed, length) })
	}
	cli(t, s, "volume", "create", "v", "--size", "96MiB", "--replicas", "3", "--rack", "r1", "--preallocate")
	change(1, 24*mib)
	awaitPreallocated(t, "v", c.Servers...)
	base, old := "kept", slices.Clone(want)
	keepSnapshot(t, s, "v", base)
	change(2, 16*mib)

	freeXFS, freeExt4 := exhaust(t, c.Servers[0]), exhaust(t, ext4)
	cli(t, s, "volume", "delete", "v")
	took := testkit.Eventually(t, 20*time.Second, "both disks have freed the volume and its snapshot", func() bool {
		return max(imagesAndLogs(c.Servers[0]), imagesAndLogs(ext4)) < 6*mib
	})
	t.Logf("the disks were free %v after the deletion", took)
	mentions(t, cli(t, s, "events"), "ReplicaReclaimed")

	cli(t, s, "rebalance", "pause")
	cli(t, s, "volume", "undelete", "v")
	change(3, mib)
	sameBytes(t, "the last replica", bytesOf(t, s, "v"), want)
	testkit.Check(t, s.Stop())
	rescued := filepath.Join(tempDir(t), "rescued")
	cli(t, s, "rescue", "assemble", "v", rescued, s.Disks[0])
	sameBytes(t, "the rescued volume", bytesOfFile(t, rescued), want)
	ready(t, s)

	freeXFS()
	freeExt4()
	cli(t, s, "rebalance", "resume")
	c.AwaitInSync(t, base, 3)
	awaitPreallocated(t, "v", c.Servers...)
	c.awaitHealthy(t)
	s.Kill()
	sameBytes(t, "the new replicas", bytesOf(t, ext4, "v"), want)
	sameBytes(t, "the snapshot", bytesOf(t, ext4, base, "--read-only"), old)
}

func TestBackupsCostNoSpaceBetweenThem(t *testing.T) {
	t.Parallel()
	c := startScheduled(t, "32MiB", rig.Spec{TLS: true, Disks: rig.XFS(rig.SmallestXFS)})
	c.at = c.Servers[0]
	c.service = api(t, c.at)
	device, want, target := c.Follow(t, c.uris), make([]byte, 32*mib), vault{"--target", "default"}
	backUp := func() string {
		cli(t, c.at, "volume", "set", "v", "--backup-schedule", "3s", "--backup-keep", "100")
		id := c.awaitBackups(t, 1)
		cli(t, c.at, "volume", "set", "v", "--backup-schedule", "7d")
		cli(t, c.at, "backup", "create", "v", "--target", "default")
		return id
	}
	changeBoth(t, device, want, 1, 32*mib)
	backUp()

	free := exhaust(t, c.Servers[1])
	changeBoth(t, device, want, 2, 8*mib)
	if left := snapshotNames(t, c.at, "v"); len(left) > 0 {
		t.Fatalf("the backups have left %v", left)
	}
	free()
	id, list := backUp(), target.list(t, c.at)
	if b := list[slices.IndexFunc(list, func(b savedBackup) bool { return b.ID == id })]; b.Read > 8*mib || b.Uploaded > 9*mib {
		t.Errorf("the next backup is %+v, want at most 8 MiB read and uploaded", b)
	}
	cli(t, c.at, target.command("restore", id, "copy")...)
	restored := filepath.Join(tempDir(t), "restored")
	cli(t, c.at, "volume", "export", "copy", restored)
	sameBytes(t, "the backup", bytesOfFile(t, restored), want)
	if failures := eventsOf(t, c.at, "BackupFailed"); len(failures) > 0 {
		t.Errorf("backups failed: %v", failures)
	}
}
