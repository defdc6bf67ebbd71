// Package mounttest provides loop devices and a private mount namespace, which isolates tests from
// the host's mounts and leaves none behind.
package mounttest

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

// Main runs a package's tests in a private mount namespace, if permitted. It must be TestMain's
// only statement, and does not return.
func Main(run func() int) { mountns.Main(run) }

// MainOnXFS is Main with the tests' temporary directories on a private XFS, whose reflinks let
// servers take snapshots. The file system disappears however the tests end. Without permission to
// mount, the tests run without it.
func MainOnXFS(run func() int) { loopdisk.MainOnXFS(loopdisk.OnDisk, run) }

// Need skips a test that cannot mount or lacks a tool. In CI it fails the test instead.
func Need(t testing.TB, tools ...string) {
	t.Helper()
	if !mountns.Private() {
		testkit.Unavailable(t, "mounting needs root")
	}
	testkit.Need(t, append([]string{"losetup", "blkid", "mkfs.ext4", "mkfs.xfs"}, tools...)...)
}

// Disk is a loop device on a sparse file.
type Disk struct{ Path, File string }

// NewDisk creates a Disk of size bytes that is removed when the test ends.
func NewDisk(t testing.TB, size int64) Disk { t.Helper(); return NewDiskIn(t, t.TempDir(), size) }

// NewDiskIn is NewDisk with its file in a directory of the caller's.
func NewDiskIn(t testing.TB, dir string, size int64) Disk {
	t.Helper()
	file := filepath.Join(dir, "disk")
	f, err := os.Create(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(f.Truncate(size), f.Close()); err != nil {
		t.Fatal(err)
	}
	return attach(t, file)
}

func attach(t testing.TB, file string, flags ...string) Disk {
	t.Helper()
	d := Disk{File: file, Path: strings.TrimSpace(Sh(t, "losetup", append([]string{"--find", "--show", file}, flags...)...))}
	t.Cleanup(func() { Sh(t, "losetup", "--detach", d.Path) })
	return d
}

// ReadOnly attaches the disk's file once more, read-only.
func (d Disk) ReadOnly(t testing.TB) Disk { t.Helper(); return attach(t, d.File, "--read-only") }

// Grow gives the disk another size.
func (d Disk) Grow(t testing.TB, size int64) {
	t.Helper()
	if err := os.Truncate(d.File, size); err != nil {
		t.Fatal(err)
	}
	Sh(t, "losetup", "--set-capacity", d.Path)
}

// Write writes through the device.
func (d Disk) Write(t testing.TB, off int64, p []byte) {
	t.Helper()
	f, err := os.OpenFile(d.Path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, err = f.WriteAt(p, off)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		t.Fatal(err)
	}
}

// Sh runs a tool and returns its combined output.
func Sh(t testing.TB, tool string, args ...string) string {
	t.Helper()
	out, err := exec.Command(tool, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", tool, strings.Join(args, " "), err, out)
	}
	return string(out)
}
