package mount

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// Flush writes out what this host has cached for a device: its mounted file system if it has one,
// and otherwise the device's own page cache. It freezes nothing, and may block indefinitely. It
// returns ErrInUse if the device has a user whose cache it cannot reach.
func (l *Linux) Flush(device string) error {
	return perform(task{Do: doFlush, Device: device})
}

func flush(device string) error {
	var node unix.Stat_t
	if err := unix.Stat(device, &node); err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrUnavailable, device, err)
	}
	table, err := new(Linux).Table()
	if err != nil {
		return err
	}
	n := number(node.Rdev)
	for _, e := range table.FileSystemOf(n) {
		if e.SuperReadOnly && !e.ReadOnly || e.StopsOnError && errorsOf(n) > 0 { // syncfs would succeed, and write nothing
			return fmt.Errorf("%w: the file system on %s has stopped writing after an error", block.ErrIO, device)
		}
		if err = syncFileSystem(e.Point, n); err == nil {
			return nil
		} else if !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	if err := syncDevice(device); err != nil {
		return err
	}
	return checkNoOtherCache(device, n)
}

// syncFileSystem syncs the file system of device n through a mount point. It returns ErrNotFound if
// the path no longer leads there.
func syncFileSystem(point string, n Number) error {
	fd, err := unix.Open(point, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if errors.Is(err, unix.EIO) {
		return fmt.Errorf("%w: %s: %w", block.ErrIO, point, ErrShutDown)
	} else if err != nil {
		return fmt.Errorf("%w: %s: %w", block.ErrNotFound, point, err)
	}
	defer unix.Close(fd)
	var root unix.Stat_t
	if err = unix.Fstat(fd, &root); err == nil && number(root.Dev) != n {
		return fmt.Errorf("%w: %s is not on device %s", block.ErrNotFound, point, n)
	}
	if err == nil {
		err = unix.Syncfs(fd)
	}
	if err != nil {
		return fmt.Errorf("%w: %s: %w", block.ErrIO, point, err)
	}
	return nil
}

// checkNoOtherCache looks in sysfs for a file system that is mounted in another namespace, and for
// stacked devices. An exclusive open would find both, but could make a concurrent mount fail.
func checkNoOtherCache(device string, n Number) error {
	dir, err := os.Readlink("/sys/dev/block/" + n.String())
	if err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrUnavailable, device, err)
	}
	name := filepath.Base(dir)
	for _, user := range []struct{ pattern, what string }{
		{"/sys/fs/*/" + name, "is mounted where the node plugin or `gabion attachd` cannot see it"},
		{"/sys/fs/btrfs/*/devices/" + name, "holds btrfs"},
		{"/sys/class/block/" + name + "/holders/*", "has another device stacked on it"},
		{"/sys/class/block/" + name + "/" + name + "p*", "has partitions"},
	} {
		if found, _ := filepath.Glob(user.pattern); len(found) > 0 { // the patterns are valid
			return fmt.Errorf("%w: %s %s", block.ErrInUse, device, user.what)
		}
	}
	return nil
}
