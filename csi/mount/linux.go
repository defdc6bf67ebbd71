package mount

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// FS is a file system that volumes are formatted with.
type FS string

// The supported file systems.
const (
	Ext4 FS = "ext4"
	XFS  FS = "xfs"
)

// Number is a device number as the kernel prints it.
type Number struct{ Major, Minor uint32 }

func (n Number) String() string { return fmt.Sprintf("%d:%d", n.Major, n.Minor) }

// Block describes a block device as the kernel reports it.
type Block struct {
	Number   Number
	Size     int64 // bytes
	ReadOnly bool
}

// Content describes the signatures found on a device.
type Content struct {
	// Type is blkid's name for the content (ext4, crypto_LUKS, LVM2_member, …), a partition table
	// such as "partition table gpt", or "several signatures" if they conflict. It is empty if there
	// is no signature, which does not prove that the device is blank.
	Type string
}

// FileSystem describes a file system to mount.
type FileSystem struct {
	Device  string // path of its node
	Type    FS
	Options Options
	// The device is read-only too, so a journal is replayed on a replay layer.
	ReadOnly bool
	Volume   block.VolumeID // identifies that layer
}

// Format describes a file system to create.
type Format struct {
	Device string
	Type   FS
	Blank  bool // no extent was ever allocated, so the volume reads as zeros
}

// Usage is how full a file system is, in bytes and inodes.
type Usage struct {
	Total, Used, Available          int64
	Inodes, InodesUsed, InodesAvail int64 // all 0 if inodes are allocated on demand
	Errors                          int64 // ext4 errors since the last fsck
}

// Linux performs operations on the local host. It has no state, and its methods are safe for
// concurrent use on different devices and paths. Calls that may block on a device run in a child
// process.
type Linux struct{}

// NewLinux returns the host.
func NewLinux() *Linux { return &Linux{} }

// Try mounts and unmounts a file system without making it visible at any path. It skips the
// journal of a read-only device, because nothing reads the trial mount.
func (l *Linux) Try(f FileSystem) error {
	return perform(mountTask(doTry, f, ""))
}

func try(f FileSystem) error {
	err := discard(open(f, parameters(f)))
	if needsReplay(f, err) {
		err = discard(open(f, withoutJournal(parameters(f))))
	}
	return err
}

// discard closes the result of open, which is the mount's only reference.
func discard(fd int, err error) error {
	if err == nil {
		_ = unix.Close(fd)
	}
	return err
}

// needsReplay reports whether open failed because the kernel cannot replay the journal on the device.
func needsReplay(f FileSystem, err error) bool { return f.ReadOnly && errors.Is(err, unix.EROFS) }

// Mount atomically mounts a file system at a directory. If the journal of a read-only device needs
// a replay, it mounts a replay layer, which disappears with its last mount. After an error or a
// crash an incomplete layer may remain: see ReleaseLayers. A layer claims its device, so a second
// Mount returns ErrInUse: use BindFS.
func (l *Linux) Mount(f FileSystem, point string) error {
	return perform(mountTask(doMount, f, point))
}

func mountAt(f FileSystem, point string) error {
	fd, err := open(f, parameters(f))
	if needsReplay(f, err) {
		fd, f.Device, err = openReplayed(f)
	}
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := move(fd, point); err != nil {
		return err
	}
	announce(f, point)
	return nil
}

// open creates a detached mount.
func open(f FileSystem, list []parameter) (int, error) {
	ctx, err := unix.Fsopen(string(f.Type), unix.FSOPEN_CLOEXEC)
	if errors.Is(err, unix.ENODEV) {
		return 0, fmt.Errorf("%w: this kernel has no %s support: run modprobe %s", block.ErrUnsupported, f.Type, f.Type)
	}
	if err != nil {
		return 0, fmt.Errorf("%w: fsopen %s: %w", block.ErrIO, f.Type, err)
	}
	defer unix.Close(ctx)
	if err := unix.FsconfigSetString(ctx, "source", f.Device); err != nil {
		return 0, fmt.Errorf("%w: %s on %s: %w", sentinel(err), f.Type, f.Device, err)
	}
	for _, p := range list {
		if p.isFlag {
			err = unix.FsconfigSetFlag(ctx, p.key)
		} else {
			err = unix.FsconfigSetString(ctx, p.key, p.value)
		}
		if err != nil {
			return 0, fmt.Errorf("%w: mount option %s: this kernel's %s rejects it: %w%s", block.ErrInvalid, p.key, f.Type, err, said(ctx))
		}
	}
	if err := unix.FsconfigCreate(ctx); err != nil {
		return 0, fmt.Errorf("%w: %s on %s cannot be mounted: %w%s%s", sentinel(err), f.Type, f.Device, err, remedy(f, err), said(ctx))
	}
	attributes := f.Options.attributes
	if f.ReadOnly {
		attributes |= unix.MOUNT_ATTR_RDONLY
	}
	fd, err := unix.Fsmount(ctx, unix.FSMOUNT_CLOEXEC, int(attributes))
	if err != nil {
		return 0, fmt.Errorf("%w: %s on %s cannot be mounted: %w", sentinel(err), f.Type, f.Device, err)
	}
	return fd, nil
}

// parameters returns the fsconfig parameters, with the driver's before the user's.
func parameters(f FileSystem) (list []parameter) {
	flag := func(key string) { list = append(list, parameter{key: key, isFlag: true}) }
	if f.ReadOnly {
		flag("ro") // must precede options that require a read-only mount
	}
	switch {
	case f.Type == XFS && !f.Options.has("nouuid"):
		flag("nouuid") // a clone has its source's UUID, and both may be on one node
	case f.Type == Ext4 && !f.ReadOnly && !f.Options.has("errors"):
		list = append(list, parameter{key: "errors", value: "remount-ro"})
	}
	// Volumes are thin, so deleted files must free their space. The default is not part of Options,
	// which a repeated stage compares with those that an older plugin has recorded.
	if !f.ReadOnly && !f.Options.has("discard") && !f.Options.has("nodiscard") {
		flag("discard")
	}
	return append(list, f.Options.parameters...)
}

// withoutJournal adds norecovery, and removes the options that ext4 rejects together with it.
func withoutJournal(list []parameter) []parameter {
	list = slices.DeleteFunc(list, func(p parameter) bool {
		return slices.Contains([]string{"commit", "data", "data_err", "journal_checksum"}, p.key)
	})
	return append(list, parameter{key: "norecovery", isFlag: true})
}

// sentinel maps the errno of a mount call to an error of package block.
func sentinel(err error) error {
	switch {
	case errors.Is(err, unix.EUCLEAN), errors.Is(err, unix.EBADMSG):
		return block.ErrCorrupt
	case errors.Is(err, unix.EBUSY):
		return block.ErrInUse
	case errors.Is(err, unix.EINVAL), errors.Is(err, unix.EROFS), errors.Is(err, unix.EACCES), errors.Is(err, unix.ENOTDIR), errors.Is(err, unix.EOPNOTSUPP):
		return block.ErrPrecondition
	case errors.Is(err, unix.ENOENT):
		return block.ErrNotFound
	case errors.Is(err, unix.ENOMEM), errors.Is(err, unix.EINTR), errors.Is(err, unix.EAGAIN):
		return block.ErrUnavailable
	}
	return block.ErrIO
}

func remedy(f FileSystem, err error) string {
	if f.Type == XFS && errors.Is(sentinel(err), block.ErrCorrupt) {
		return "; attach the volume elsewhere and run xfs_repair"
	}
	return ""
}

// said returns the kernel's messages about a failed mount.
func said(ctx int) string {
	var all []string
	buf := make([]byte, 1024)
	for range 16 {
		n, err := unix.Read(ctx, buf)
		if err != nil || n <= 2 {
			break
		}
		all = append(all, string(bytes.TrimSpace(buf[2:n]))) // "e ", "w " or "i "
	}
	if len(all) == 0 {
		return ""
	}
	return "; kernel message: " + oneLine(strings.Join(all, "; "))
}

// move attaches a mount at point, without following a symbolic link in the last component.
func move(fd int, point string) error {
	if err := unix.MoveMount(fd, "", unix.AT_FDCWD, point, unix.MOVE_MOUNT_F_EMPTY_PATH); err != nil {
		return fmt.Errorf("%w: mount at %s: %w", sentinel(err), point, err)
	}
	return nil
}

// utab is where util-linux records user-space mount options. systemd reads it to unmount network
// file systems before stopping the network.
const utab = "/run/mount/utab"

// announce records in utab that a mount needs the network. It is best effort.
func announce(f FileSystem, point string) {
	_, _ = run("mount", "--fake", "--internal-only", "--types", string(f.Type), "--options", "_netdev", f.Device, point)
}

func retract(point string) {
	if b, err := os.ReadFile(utab); err == nil && bytes.Contains(b, []byte(" TARGET="+point+" ")) {
		_, _ = run("umount", "--fake", "--internal-only", "--no-canonicalize", point)
	}
}

// BindFS bind-mounts source at the directory target, provided that its file system is on device n
// or on a replay layer of it.
func (l *Linux) BindFS(source, target string, n Number, readOnly bool) error {
	return bind(source, target, readOnly, func(st *unix.Stat_t) error {
		got := number(st.Dev)
		if layer, ok := layerAt(got); ok {
			got = layer.Of
		}
		if got != n {
			return fmt.Errorf("%w: the mount at %s belongs to device %s, not %s", block.ErrPrecondition, source, got, n)
		}
		return nil
	})
}

// BindNode bind-mounts the device node source at the file target, provided that it is device n.
// readOnly applies only to the mount and does not stop writes to the device; see BindView.
func (l *Linux) BindNode(source, target string, n Number, readOnly bool) error {
	return bind(source, target, readOnly, func(st *unix.Stat_t) error {
		if got := number(st.Rdev); st.Mode&unix.S_IFMT != unix.S_IFBLK || got != n {
			return fmt.Errorf("%w: %s is not the device node of %s", block.ErrPrecondition, source, n)
		}
		return nil
	})
}

// bind checks, configures and attaches a mount through one descriptor. The source therefore cannot
// be swapped after the check, and a read-only mount is never briefly writable.
func bind(source, target string, readOnly bool, check func(*unix.Stat_t) error) error {
	fd, err := unix.OpenTree(unix.AT_FDCWD, source, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC|unix.AT_SYMLINK_NOFOLLOW)
	if err != nil {
		return fmt.Errorf("%w: %s: %w", sentinel(err), source, err)
	}
	defer unix.Close(fd)
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return fmt.Errorf("%w: %s: %w", block.ErrIO, source, err)
	}
	if err := check(&st); err != nil {
		return err
	}
	if readOnly {
		if err := unix.MountSetattr(fd, "", unix.AT_EMPTY_PATH, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}); err != nil {
			return fmt.Errorf("%w: %s read-only: %w", sentinel(err), target, err)
		}
	}
	return move(fd, target)
}

// Unmount removes the topmost mount at point. It fails if the mount is in use.
func (l *Linux) Unmount(point string) error {
	return perform(task{Do: doUnmount, Point: point})
}

// A mount can be briefly busy without being in use, because a forked process holds its parent's
// descriptors until exec.
const (
	busyTimeout = time.Second
	busyPoll    = 20 * time.Millisecond
)

// briefly polls done for at most busyTimeout, and returns its last result.
func briefly(done func() bool) bool {
	return wait.Within(context.Background(), busyTimeout, busyPoll, done) || done()
}

// whileBusy briefly repeats a call that fails with EBUSY.
func whileBusy(call func() error) (err error) {
	briefly(func() bool { err = call(); return !errors.Is(err, unix.EBUSY) })
	return err
}

func unmount(point string) error {
	layer, last := lastMountOfLayer(point)
	err := whileBusy(func() error { return unix.Unmount(point, unix.UMOUNT_NOFOLLOW) })
	switch {
	case err == nil:
		retract(point)
		if last {
			awaitRemoval(layer)
		}
		return nil
	case errors.Is(err, unix.EINVAL), errors.Is(err, unix.ENOENT):
		return nil // not a mount point; callers that need to know read the mount table
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%w: %s is busy: a process has open files or its working directory there", block.ErrInUse, point)
	default:
		return fmt.Errorf("%w: unmount %s: %w", block.ErrIO, point, err)
	}
}
