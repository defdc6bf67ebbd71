package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// MountRotating mounts XFS until the test ends, on a device that serves one request at a time and
// takes seek for each read or write. It returns the mount point.
func MountRotating(tb testing.TB, size int64, seek time.Duration) string {
	tb.Helper()
	testkit.Need(tb, "mkfs.xfs", "losetup", "nbdfuse", "nbdkit")
	if _, err := os.Stat("/dev/fuse"); err != nil {
		testkit.Unavailable(tb, "FUSE is missing")
	}
	dir, export := tb.TempDir(), tb.TempDir()
	image, point, file := filepath.Join(dir, "fs.img"), filepath.Join(dir, "mnt"), filepath.Join(export, "nbd")
	testkit.Check(tb, errors.Join(format(image, "xfs", size), os.Mkdir(point, 0o700)))

	// Flushes are dropped, so that the speed does not depend on the machine's own disk.
	delay := fmt.Sprintf("%dms", seek.Milliseconds())
	fuse := exec.Command("nbdfuse", "--connections", "1", file, "--command", "nbdkit", "-s",
		"--filter=noparallel", "--filter=fua", "--filter=delay", "file", image, "fuamode=discard", "rdelay="+delay, "wdelay="+delay)
	fuse.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	testkit.Check(tb, fuse.Start())
	tb.Cleanup(func() {
		testkit.Check(tb, errors.Join(run("umount", "--lazy", export), fuse.Process.Kill()))
		_ = fuse.Wait()
	})
	testkit.Succeeds(tb, time.Minute, func() error { _, err := os.Stat(file); return err })

	out, err := exec.Command("losetup", "--find", "--show", "--direct-io=on", file).Output()
	testkit.Check(tb, err)
	device := strings.TrimSpace(string(out))
	tb.Cleanup(func() { Unmount(point) })
	// The kernel defers the detach until the unmount.
	testkit.Check(tb, errors.Join(run("mount", device, point), run("losetup", "--detach", device)))
	return point
}
