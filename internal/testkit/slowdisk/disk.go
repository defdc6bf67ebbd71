package slowdisk

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Disk is a file system in memory, on a loop device over a covered file.
type Disk struct {
	*File
	// Point is where the disk is mounted.
	Point string

	device uint64
}

// Need calls testkit.Unavailable unless this process can cover files.
func Need(tb testing.TB) {
	tb.Helper()
	if os.Geteuid() != 0 || unix.Access("/dev/fuse", unix.W_OK) != nil {
		testkit.Unavailable(tb, "a disk with slow flushes needs root and FUSE")
	}
}

// MountTemp mounts a sparse file system of size bytes until the test ends. Its flushes take no time
// until SetFlush. XFS needs 300 MiB, and shuts down if a flush of its log fails.
func MountTemp(tb testing.TB, fstype string, size int64) *Disk {
	tb.Helper()
	Need(tb)
	testkit.Need(tb, "mkfs."+fstype)
	run := func(program string, args ...string) {
		tb.Helper()
		if out, err := exec.Command(program, args...).CombinedOutput(); err != nil {
			tb.Fatalf("%s %q: %v: %s", program, args, err, out)
		}
	}
	memory := tb.TempDir()
	testkit.Check(tb, unix.Mount("slowdisk", memory, "tmpfs", 0, "size=0,mode=700"))
	defer func() { testkit.Check(tb, unix.Unmount(memory, unix.MNT_DETACH)) }() // the loop device keeps it alive
	image := filepath.Join(memory, "image")
	testkit.Check(tb, errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, size)))
	run("mkfs."+fstype, "-q", image)

	file, err := Cover(image, Flush{})
	testkit.Check(tb, err)
	tb.Cleanup(func() { testkit.Check(tb, file.Close()) })
	d := &Disk{File: file, Point: tb.TempDir()}
	run("mount", "-o", "loop", image, d.Point)
	tb.Cleanup(func() { testkit.Check(tb, errors.Join(d.SetFlush(Flush{}), unix.Unmount(d.Point, unix.MNT_DETACH))) })
	var root unix.Stat_t
	testkit.Check(tb, unix.Stat(d.Point, &root))
	d.device = root.Dev
	return d
}

// Stat returns the counters of the loop device, also while it hangs.
func (d *Disk) Stat() (blockstat.Stat, error) {
	return blockstat.Of(unix.Major(d.device), unix.Minor(d.device))
}
