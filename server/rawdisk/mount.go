package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
)

// passed is the path at which a program finds the directory in runner.file.
const passed = "/proc/self/fd/3/"

func (h *Host) point(f *fileSystem) string { return filepath.Join(h.mounts, f.directory()) }

// mounted returns the sysfs directory of the device whose file system is mounted and works, or "".
// A dead one is still mounted, but was shut down or has lost its device.
func (h *Host) mounted(f *fileSystem) (sys string, dead bool) {
	mounts, err := h.openDirectory(h.mounts)
	if err != nil {
		return "", false
	}
	defer mounts.Close()
	return h.mountedIn(mounts, f)
}

func (h *Host) mountedIn(mounts *os.File, f *fileSystem) (sys string, dead bool) {
	var own, parent unix.Stat_t
	if err := unix.Lstat(below(mounts, f.directory()), &own); err != nil {
		return "", errors.Is(err, unix.EIO)
	}
	if unix.Fstat(int(mounts.Fd()), &parent) != nil || parent.Dev == own.Dev || own.Mode&unix.S_IFMT != unix.S_IFDIR {
		return "", false
	}
	sys, err := h.sysfsOf(own.Dev)
	return sys, err != nil
}

// makePoint opens a mount point, and creates it if necessary.
func (h *Host) makePoint(f *fileSystem) (point *os.File, created bool, err error) {
	if err := os.MkdirAll(h.mounts, 0o755); err != nil {
		return nil, false, err
	}
	mounts, err := h.openDirectory(h.mounts)
	if err != nil {
		return nil, false, err
	}
	defer mounts.Close()
	path := below(mounts, f.directory())
	if err = os.Mkdir(path, 0o755); err == nil || errors.Is(err, os.ErrExist) {
		created = err == nil
		point, err = os.OpenFile(path, unix.O_PATH|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	}
	if err != nil {
		err = fmt.Errorf("%s: %w", h.point(f), errors.Unwrap(err))
	}
	return point, created, err
}

func (h *Host) mount(ctx context.Context, d device, f *fileSystem) error {
	point, created, err := h.makePoint(f)
	if err != nil {
		return fmt.Errorf("%w: mounting %s: %w", block.ErrIO, d.path, err)
	}
	defer point.Close()
	r := runner{limit: changeLimit, device: f.Seen.Device, sys: d.sys, file: point}
	_, err = r.run(ctx, "mount", "-n", "--no-canonicalize", "-t", "xfs", "-o", "noatime,nodev,nosuid", d.path, passed+".")
	if _, dead := h.mounted(f); err == nil && dead {
		err = fmt.Errorf("%w: the failed file system on %s is still open, so it cannot be mounted again yet", block.ErrInUse, d.path)
	}
	if err != nil && created {
		_ = h.unmount(ctx, f) // the chart would take the directory for a disk
	}
	return err
}

// unmount also removes the mount point, which detaches the mount's copies in other namespaces.
func (h *Host) unmount(ctx context.Context, f *fileSystem) error {
	mounts, err := h.openDirectory(h.mounts)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	} else if err != nil {
		return fmt.Errorf("%w: %w", block.ErrIO, err)
	}
	defer mounts.Close()
	sys, dead := h.mountedIn(mounts, f)
	r := runner{limit: h.readLimit, device: h.point(f), sys: sys, file: mounts}
	if sys != "" || dead {
		if _, err := r.run(ctx, "umount", "-n", "--no-canonicalize", "--lazy", passed+f.directory()); err != nil {
			return err
		}
	}
	if _, err := os.Lstat(below(mounts, f.directory())); err == nil {
		_ = r.do(ctx, "removing it", func(ctx context.Context) error { // only if it is empty
			_, err := removers().RunContext(ctx, passed+f.directory(), mounts)
			return err
		})
	}
	return nil
}

// removers describes the child processes that remove a mount point. That releases the mount's last
// copy, which waits for the device.
func removers() child.Kind[string, struct{}] {
	return child.Kind[string, struct{}]{Name: "gabion-rmdir", Sentinels: []error{block.ErrIO}}
}

func init() {
	removers().Serve(func(path string) (struct{}, error) { return struct{}{}, unix.Rmdir(path) })
}

// detach unmounts a dead file system. It leaves a mount point, at which the server awaits the disk.
func (h *Host) detach(ctx context.Context, f *fileSystem) error {
	unmountErr := h.unmount(ctx, f)
	point, _, err := h.makePoint(f)
	if err == nil {
		err = point.Close()
	}
	return errors.Join(unmountErr, err)
}

// runOnMount runs a program with the path of a working mount as its last argument.
func (h *Host) runOnMount(ctx context.Context, f *fileSystem, program string, args ...string) (string, error) {
	mounts, err := h.openDirectory(h.mounts)
	if err != nil {
		return "", fmt.Errorf("%w: %w", block.ErrIO, err)
	}
	defer mounts.Close()
	sys, _ := h.mountedIn(mounts, f)
	if sys == "" {
		return "", fmt.Errorf("%w: %s is not mounted", block.ErrNotFound, h.point(f))
	}
	r := runner{limit: changeLimit, device: h.node(filepath.Base(sys)), sys: sys, file: mounts}
	return r.run(ctx, program, append(args, passed+f.directory())...)
}
