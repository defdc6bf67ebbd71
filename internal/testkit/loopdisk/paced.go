package loopdisk

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// NewPaced is New for a device that serves one request at a time, at the speed that SetPace gives
// it. Requests wait inside the loop device, so its statistics show the queue. It needs nbdfuse.
func NewPaced(point string, size int64) (*Disk, error) { return newDisk(point, size, new(queue)) }

// MountPaced is NewPaced until the test ends.
func MountPaced(tb testing.TB, size int64) *Disk {
	tb.Helper()
	testkit.Need(tb, "mkfs.xfs", "losetup", "nbdfuse")
	if err := unix.Access("/dev/fuse", unix.W_OK); err != nil || os.Geteuid() != 0 {
		testkit.Unavailable(tb, "a paced disk needs root and FUSE")
	}
	d, err := NewPaced(filepath.Join(tb.TempDir(), "disk"), size)
	testkit.Check(tb, err)
	tb.Cleanup(func() { testkit.Check(tb, d.Close()) })
	return d
}

// Paced reports whether the disk is from NewPaced.
func (d *Disk) Paced() bool { return d.queue != nil }

// SetPace changes the speed of a disk from NewPaced, also for the requests that wait.
func (d *Disk) SetPace(p Pace) { d.queue.setPace(p) }

// export is the file through which the loop device reaches the queue.
func (d *Disk) export() string { return filepath.Join(d.Point+".export", "nbd") }

// mountPaced mounts the image through the queue.
func (d *Disk) mountPaced() error {
	unexport, err := d.queue.export(d.image(), d.export())
	if err != nil {
		return err
	}
	d.unexport = unexport
	device, err := attachLoop(d.export(), "--direct-io=on")
	if err != nil {
		return err
	}
	return errors.Join(run("mount", device.path, d.Point), device.detach())
}
