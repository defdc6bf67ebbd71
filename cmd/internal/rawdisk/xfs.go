package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/server/block"
)

// makeXFS carries out steps 2 and 3 of "Formatting" in DESIGN.md. Unless it may overwrite,
// mkfs.xfs looks for signatures once more.
func (h *Host) makeXFS(ctx context.Context, d device, uuid block.UUID, overwrite bool) error {
	prototype, err := h.prototype()
	if err != nil {
		return fmt.Errorf("%w: formatting %s: %w", block.ErrIO, d.path, err)
	}
	defer prototype.Close()
	// -K, because discarding a large device takes minutes.
	args := []string{"-q", "-K", "-m", "reflink=1,uuid=" + uuid.String(), "-L", labelUnfinished, "-p", "/proc/self/fd/3", d.path}
	if overwrite {
		args = append([]string{"-f"}, args...)
	}
	t := runner{limit: changeLimit, device: d.path, file: prototype}
	if _, err := t.run(ctx, "mkfs.xfs", args...); err != nil {
		return err
	}
	if _, err := t.run(ctx, "xfs_db", "-x", "-c", "label "+labelReady, d.path); err != nil {
		return err
	}
	// xfs_db exits with 0 after most failures.
	s, err := h.superblock(ctx, d)
	if err == nil && s != (superblock{uuid, labelReady}) {
		err = fmt.Errorf("%w: %s does not show the file system that was just made: check the kernel log", block.ErrIO, d.path)
	}
	return err
}

// prototype returns the file that makes mkfs.xfs give the root directory to the owner of --data.
func (h *Host) prototype() (*os.File, error) {
	var owner unix.Stat_t
	if err := unix.Stat(h.data, &owner); err != nil {
		return nil, err
	}
	fd, err := unix.MemfdCreate("prototype", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "prototype")
	if _, err := fmt.Fprintf(f, "gabion\n0 0\nd--700 %d %d\n$\n", owner.Uid, owner.Gid); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func (h *Host) point(f *fileSystem) string { return filepath.Join(h.mounts, f.directory()) }

// mounted returns the sysfs directory of the device whose file system is mounted and works, or "".
// A dead one is still mounted, but was shut down or has lost its device.
func (h *Host) mounted(f *fileSystem) (sys string, dead bool) {
	var own, parent unix.Stat_t
	if err := unix.Stat(h.point(f), &own); err != nil {
		return "", errors.Is(err, unix.EIO)
	}
	if unix.Stat(h.mounts, &parent) != nil || parent.Dev == own.Dev {
		return "", false
	}
	sys, err := h.sysfsOf(own.Dev)
	return sys, err != nil
}

func (h *Host) mount(ctx context.Context, d device, f *fileSystem) error {
	point := h.point(f)
	_, statErr := os.Stat(point)
	if err := os.MkdirAll(point, 0o755); err != nil {
		return fmt.Errorf("%w: mounting %s: %w", block.ErrIO, d.path, err)
	}
	_, err := runner{limit: changeLimit, device: d.path}.run(ctx, "mount", "-n", "-t", "xfs", "-o", "noatime,nodev,nosuid", d.path, point)
	if err != nil && statErr != nil {
		_ = os.Remove(point) // the chart would take it for a disk
	}
	return err
}

func (h *Host) unmount(ctx context.Context, f *fileSystem) error {
	_, err := runner{limit: h.readLimit, device: h.point(f)}.run(ctx, "umount", "-n", "-l", h.point(f))
	return err
}
