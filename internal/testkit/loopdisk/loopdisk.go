// Package loopdisk gives tests disks with file systems of their own, on loop devices. It needs root.
package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Mount makes a file system in a new sparse image, and mounts it on a new directory.
func Mount(image, point, fstype string, size int64, mkfsOptions ...string) error {
	if err := errors.Join(format(image, fstype, size, mkfsOptions...), os.Mkdir(point, 0o700)); err != nil {
		return err
	}
	return mountImage(image, point)
}

func mountImage(image, point string, options ...string) error {
	return run("mount", "-o", strings.Join(append([]string{"loop"}, options...), ","), image, point)
}

// format makes a file system in a new sparse image.
func format(image, fstype string, size int64, mkfsOptions ...string) error {
	f, err := os.Create(image)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Truncate(size), f.Close()); err != nil {
		return err
	}
	return run(slices.Concat([]string{"mkfs." + fstype, "-q"}, mkfsOptions, []string{image})...)
}

// MountTemp mounts a small file system until the test ends. It calls Unavailable if it cannot.
func MountTemp(tb testing.TB, fstype string, mkfsOptions ...string) (image, point string) {
	tb.Helper()
	const size = 310 << 20 // XFS needs 300 MiB
	dir := tb.TempDir()
	image, point = filepath.Join(dir, "fs.img"), filepath.Join(dir, "mnt")
	if err := Mount(image, point, fstype, size, mkfsOptions...); err != nil {
		testkit.Unavailable(tb, err.Error())
	}
	tb.Cleanup(func() { _ = run("umount", "--lazy", point) }) // the test may have unmounted it
	return image, point
}

func run(line ...string) error {
	if out, err := exec.Command(line[0], line[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%q: %w: %s", line, err, out)
	}
	return nil
}

// Unmount unmounts everything that is mounted on a directory.
func Unmount(point string) {
	// Unmount by path until the stack of mounts is empty, which an error indicates.
	for exec.Command("umount", point).Run() == nil {
	}
}
