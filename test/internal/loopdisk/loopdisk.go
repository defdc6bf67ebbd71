// Package loopdisk gives tests disks with file systems of their own, on loop devices. It needs root.
package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
)

// Mount makes a file system in a new sparse image, and mounts it on a new directory.
func Mount(image, point, fstype string, size int64) error {
	f, err := os.Create(image)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Truncate(size), f.Close(), os.Mkdir(point, 0o700)); err != nil {
		return err
	}
	if err := run("mkfs."+fstype, "-q", image); err != nil {
		return err
	}
	return run("mount", "-o", "loop", image, point)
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
