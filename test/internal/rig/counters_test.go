package rig

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestDiskIOCountsKnownRequests(t *testing.T) {
	const reads, writes, flushes = 300, 200, 50
	disk := Mount(t, "xfs", SmallestXFS)
	f, err := os.OpenFile(filepath.Join(disk, "file"), os.O_CREATE|os.O_RDWR|unix.O_DIRECT, 0o600)
	testkit.Check(t, err)
	defer f.Close()
	aligned := testkit.Must(unix.Mmap(-1, 0, BlockSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE))
	defer unix.Munmap(aligned)
	testkit.Must(f.WriteAt(aligned, 0))
	testkit.Check(t, unix.Syncfs(int(f.Fd())))

	before := DiskIO(t, disk)
	for range reads {
		testkit.Must(f.ReadAt(aligned, 0))
	}
	for range writes {
		testkit.Must(f.WriteAt(aligned, 0))
	}
	got := DiskIO(t, disk).Sub(before)
	if want := (IO{Reads: reads, ReadBytes: reads * BlockSize, Writes: writes, WrittenBytes: writes * BlockSize}); got != want {
		t.Errorf("counted %+v, want %+v", got, want)
	}
	for range flushes {
		testkit.Check(t, unix.Fdatasync(int(f.Fd())))
	}
	// A journal commit takes two flushes.
	if got := DiskIO(t, disk).Sub(before).Flushes; got < flushes || got > flushes+2 {
		t.Errorf("counted %d flushes, want %d", got, flushes)
	}
}

func TestDiskIORefusesAPlainDirectory(t *testing.T) {
	if io, err := deviceIO(t.TempDir()); err == nil {
		t.Errorf("counted %+v on a device that other processes share", io)
	}
}

func TestClusterIOCountsEveryReplica(t *testing.T) {
	c := Start(t, Spec{Servers: 2, Disks: XFS(SmallestXFS)})
	u, err := c.Servers[0].Volume(t.Context(), "v", "4MiB", "--replicas", "2")
	testkit.Check(t, err)
	before := c.IO(t)
	w := StartWriter(t, c.Follow(t, u), Load{Durable: true, Offsets: Scatter(0, 4<<20, 20)})
	w.Await(t, 50)
	n := w.Stop(t).Writes
	// With buffered I/O, the verification would not read from a device.
	if got := c.IO(t).Sub(before); got.WrittenBytes < 2*n*BlockSize || got.Flushes < 2*n || got.Reads < 20 {
		t.Errorf("counted %+v for %d durable writes to two replicas and 20 reads", got, n)
	}
}
