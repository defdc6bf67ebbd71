package mount

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	loopMajor   = 7
	loopControl = "/dev/loop-control"
	// loopAttempts bounds the retries when other programs take the free loop device first.
	loopAttempts = 64
	// viewPrefix starts the name of a view's backing file.
	viewPrefix = "gabion-ro_"
)

// view identifies a read-only loop device or a replay layer over a volume's device. See the package
// documentation.
type view struct {
	Volume block.VolumeID
	Of     Number // the volume's device
}

func (v view) named(prefix string) string { return fmt.Sprintf("%s%s_%s", prefix, v.Volume, v.Of) }

// parseView parses a loop device's backing_file attribute. It ignores the directory, which
// depends on the mount namespace that created the view.
func parseView(backingFile string) (v view, ok bool) {
	return parseName(viewPrefix, filepath.Base(strings.TrimSuffix(strings.TrimSpace(backingFile), " (deleted)")))
}

// parseName is the inverse of named.
func parseName(prefix, name string) (v view, ok bool) {
	volume, device, _ := strings.Cut(strings.TrimPrefix(name, prefix), "_")
	id, idErr := block.ParseUUID(volume)
	_, err := fmt.Sscanf(device, "%d:%d", &v.Of.Major, &v.Of.Minor)
	v.Volume = block.VolumeID{UUID: id}
	return v, idErr == nil && err == nil && v.named(prefix) == name
}

// viewAt reports whether device n is a view. It reads only sysfs, so it never waits for I/O.
func viewAt(n Number) (view, bool) {
	if n.Major != loopMajor {
		return view{}, false
	}
	b, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%s/loop/backing_file", n))
	if err != nil {
		return view{}, false // not configured
	}
	return parseView(string(b))
}

// viewsOf returns the loop devices that are views of a volume, by the path of their node.
func viewsOf(volume block.VolumeID) map[string]Number {
	found := map[string]Number{}
	loops, _ := filepath.Glob("/sys/block/loop*") // fails only for a malformed pattern
	for _, dir := range loops {
		path := filepath.Join("/dev", filepath.Base(dir))
		if n, ok := isViewOf(path, volume); ok {
			found[path] = n
		}
	}
	return found
}

func isViewOf(path string, volume block.VolumeID) (Number, bool) {
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil {
		return Number{}, false
	}
	v, ok := viewAt(number(st.Rdev))
	return number(st.Rdev), ok && v.Volume == volume
}

// BindView creates a read-only view of a volume's device n and binds its node at the file
// target. After an error an unbound view may remain: ReleaseViews removes it.
func (l *Linux) BindView(volume block.VolumeID, n Number, target string) error {
	return perform(task{Do: doBindView, View: view{Volume: volume, Of: n}, Point: target})
}

// GrowViews makes every view of a volume as large as the volume's device.
func (l *Linux) GrowViews(volume block.VolumeID) error {
	for path := range viewsOf(volume) {
		if err := perform(task{Do: doGrowView, View: view{Volume: volume}, Device: path}); err != nil {
			return err
		}
	}
	return nil
}

// ReleaseViews removes the views of a volume that are not bound anywhere. ErrInUse: a process
// still has one open; the kernel removes that view when the process closes it.
func (l *Linux) ReleaseViews(volume block.VolumeID) error {
	views := viewsOf(volume)
	if len(views) == 0 {
		return nil
	}
	table, err := l.Table()
	if err != nil {
		return err
	}
	var unbound []task
	for path, n := range views {
		if !slices.ContainsFunc(table, func(e Entry) bool { return e.View == n }) {
			unbound = append(unbound, task{Do: doReleaseView, View: view{Volume: volume}, Device: path})
		}
	}
	return releaseAll(unbound)
}

func bindView(v view, target string) error {
	blockSize, err := attribute(v.Of, "queue/logical_block_size")
	if err != nil {
		return err
	}
	backing, err := openBacking(v)
	if err != nil {
		return fmt.Errorf("%w: opening device %s for a read-only loop device: %w", block.ErrIO, v.Of, err)
	}
	defer unix.Close(backing)
	loop, path, err := configureLoop(unix.O_RDONLY, &unix.LoopConfig{
		Fd: uint32(backing), Size: uint32(blockSize),
		Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_READ_ONLY | unix.LO_FLAGS_DIRECT_IO},
	})
	if err != nil {
		return err
	}
	_ = unix.Close(loop)
	return bind(path, target, true, func(st *unix.Stat_t) error {
		if got, ok := viewAt(number(st.Rdev)); !ok || got != v {
			return fmt.Errorf("%w: another program detached %s", block.ErrUnavailable, path)
		}
		return nil
	})
}

// openBacking opens the volume's device read-only, through a temporary node with the view's name.
// It unlinks the node before the open, which may block.
func openBacking(v view) (int, error) {
	path := filepath.Join("/dev", v.named(viewPrefix))
	err := unix.Mknod(path, unix.S_IFBLK|0o400, int(unix.Mkdev(v.Of.Major, v.Of.Minor)))
	if err != nil && !errors.Is(err, unix.EEXIST) { // EEXIST: a killed plugin left the same node
		return -1, fmt.Errorf("mknod, which needs CAP_MKNOD and a writable /dev: %w", err)
	}
	node, err := unix.Open(path, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	_ = unix.Unlink(path)
	if err != nil {
		return -1, err
	}
	defer unix.Close(node)
	return unix.Open(fmt.Sprintf("/proc/self/fd/%d", node), unix.O_RDONLY|unix.O_DIRECT|unix.O_CLOEXEC, 0)
}

// configureLoop configures a free loop device. It returns the device, opened with the access mode,
// and the path of its node.
func configureLoop(mode int, config *unix.LoopConfig) (int, string, error) {
	control, err := unix.Open(loopControl, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, "", fmt.Errorf("%w: a read-only volume needs a loop device: %s: %w: load the driver (modprobe loop)",
			block.ErrPrecondition, loopControl, err)
	}
	defer unix.Close(control)
	for range loopAttempts {
		index, err := unix.IoctlRetInt(control, unix.LOOP_CTL_GET_FREE)
		if err != nil {
			return -1, "", fmt.Errorf("%w: no loop device is free: %w", block.ErrUnavailable, err)
		}
		path := fmt.Sprintf("/dev/loop%d", index)
		loop, err := unix.Open(path, mode|unix.O_CLOEXEC, 0)
		if err == nil {
			if err = unix.IoctlLoopConfigure(loop, config); err == nil {
				return loop, path, nil
			}
			_ = unix.Close(loop)
		}
		if !errors.Is(err, unix.EBUSY) && !errors.Is(err, unix.ENXIO) {
			return -1, "", fmt.Errorf("%w: configuring %s: %w", block.ErrIO, path, err)
		}
		time.Sleep(busyPoll)
	}
	return -1, "", fmt.Errorf("%w: other programs took each of %d free loop devices first", block.ErrUnavailable, loopAttempts)
}

// controlView sends an ioctl to a loop device if it is still a view of the volume. The check
// follows the open because the kernel does not reuse a loop device while it is open.
func controlView(path string, volume block.VolumeID, request uint) error {
	loop, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err == nil {
		defer unix.Close(loop)
		if _, ok := isViewOf(path, volume); ok {
			err = unix.IoctlSetInt(loop, request, 0)
		}
	}
	if err != nil && !errors.Is(err, unix.ENXIO) { // ENXIO: the kernel is removing it
		return fmt.Errorf("%w: read-only loop device %s: %w", block.ErrIO, path, err)
	}
	return nil
}

// releaseView detaches a view, and waits briefly for short-lived readers such as udev.
func releaseView(path string, volume block.VolumeID) error {
	if err := controlView(path, volume, unix.LOOP_CLR_FD); err != nil {
		return err
	}
	if !briefly(func() bool { _, open := isViewOf(path, volume); return !open }) {
		return fmt.Errorf("%w: its read-only loop device %s is still open: stop the process that reads it", block.ErrInUse, path)
	}
	return nil
}
