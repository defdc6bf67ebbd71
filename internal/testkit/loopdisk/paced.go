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

// mountPaced mounts the image through the queue. nbdfuse dies with the test, which fails the
// requests that wait, so a test that crashes leaves no process blocked.
func (d *Disk) mountPaced() error {
	dir := filepath.Dir(d.export())
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	client, err := d.startQueue()
	if err != nil {
		return err
	}
	fuse := exec.Command("nbdfuse", "--connections", "1", d.export(), "--fd", "3")
	fuse.ExtraFiles, fuse.SysProcAttr = []*os.File{client}, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := errors.Join(fuse.Start(), client.Close()); err != nil {
		return err
	}
	d.unexport = func() {
		_ = run("umount", "--lazy", dir) // fails if nbdfuse has not mounted it
		_ = fuse.Process.Kill()
		_ = fuse.Wait()
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		if _, err := os.Stat(d.export()); err == nil {
			break
		} else if time.Now().After(deadline) {
			return fmt.Errorf("waiting for nbdfuse: %w", err)
		}
	}
	out, err := exec.Command("losetup", "--find", "--show", "--direct-io=on", d.export()).Output()
	if err != nil {
		return fmt.Errorf("attaching a loop device to %s: %w", d.export(), err)
	}
	device := strings.TrimSpace(string(out))
	// The kernel defers the detach until the unmount.
	return errors.Join(run("mount", device, d.Point), run("losetup", "--detach", device))
}

// startQueue serves the image until the socket that it returns is closed.
func (d *Disk) startQueue() (*os.File, error) {
	image, err := os.OpenFile(d.image(), os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, errors.Join(err, image.Close())
	}
	go func() {
		conn := os.NewFile(uintptr(pair[0]), "queue")
		defer conn.Close()
		defer image.Close()
		_ = d.queue.serve(conn, image) // the file system reports an early end as I/O errors
	}()
	return os.NewFile(uintptr(pair[1]), "nbdfuse"), nil
}
