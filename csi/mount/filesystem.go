package mount

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fsfeature"
	"github.com/gabion-storage/gabion/internal/tool"
)

// Format creates a file system, destroying the device's content. It is durable on return.
func (l *Linux) Format(f Format) error {
	mkfs := func(program string, args ...string) error { return mustRun(program, append(args, f.Device)...) }
	b, err := l.Inspect(f.Device)
	switch {
	case err != nil:
	case f.Type == Ext4:
		err = formatExt4(f.Blank, mkfs)
	case f.Type == XFS:
		err = formatXFS(f.Blank, b.Size, mkfs)
	default:
		err = fmt.Errorf("%w: file system %.40q", block.ErrInvalid, f.Type)
	}
	if err != nil {
		return err
	}
	return perform(task{Do: doSync, Device: f.Device})
}

func formatExt4(blank bool, mkfs func(string, ...string) error) error {
	args := []string{"-q", "-F", "-b", "4096", "-m", "0", "-O", fsfeature.Ext4, "-E"}
	if blank {
		err := mkfs("mkfs.ext4", append(args, ext4Layout+",nodiscard,assume_storage_prezeroed=1")...)
		if err == nil || errors.Is(err, block.ErrUnavailable) {
			// ErrUnavailable means that mkfs was killed, as a retry would be.
			return err
		}
	} // e2fsprogs before 1.47 lacks assume_storage_prezeroed
	return mkfs("mkfs.ext4", append(args, ext4Layout+",discard")...)
}

func formatXFS(blank bool, size int64, mkfs func(string, ...string) error) error {
	args := []string{"-q", "-f"}
	switch {
	case size < xfsLeast:
		return fmt.Errorf("%w: XFS needs at least %d MiB, and the device has %d MiB: use ext4, or a larger volume", block.ErrPrecondition, xfsLeast>>20, size>>20)
	case size >= xfsLargeLog:
		args = append(args, "-l", xfsLog)
	}
	if blank {
		args = append(args, "-K")
	}
	usage, err := tool.Command{Program: "mkfs.xfs", OwnGroup: true}.Run()
	if _, exited := tool.ExitCode(err); !exited {
		return runError("mkfs.xfs", err)
	}
	return mkfs("mkfs.xfs", append(args, fsfeature.XFS(usage.Stderr)...)...)
}

// ext4Layout minimizes and packs the writes of mkfs. See the package documentation.
const ext4Layout = "packed_meta_blocks=1,lazy_itable_init=1,lazy_journal_init=1"

// mkfs.xfs fills the log with zeros. On devices of xfsLargeLog bytes or more, its default log grows
// beyond xfsLog, up to 2 GiB, which is not worth the cost.
const (
	xfsLeast    = 300 << 20
	xfsLargeLog = 512 << 30
	xfsLog      = "size=256m"
)

func syncDevice(device string) error {
	f, err := os.OpenFile(device, os.O_RDONLY|unix.O_CLOEXEC, 0)
	if err == nil {
		defer f.Close()
		err = f.Sync()
	}
	if err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrIO, device, err)
	}
	return nil
}

// Grow expands a mounted file system to the size of its device, and is idempotent. The ext4 tool
// takes the device, and the XFS tool the mount point.
func (l *Linux) Grow(device, point string, t FS) error {
	if t == XFS {
		return mustRun("xfs_growfs", "-d", point)
	}
	return mustRun("resize2fs", device)
}

// Writable tests a mounted file system by creating an unnamed temporary file. It returns
// ErrReadOnly if the file system was mounted read-only or became so after an error, which newer
// kernels report in no other way. It may block indefinitely.
func (l *Linux) Writable(point string) error {
	return perform(task{Do: doWritable, Point: point})
}

func writable(point string) error {
	f, err := os.OpenFile(point, unix.O_TMPFILE|os.O_RDWR|unix.O_CLOEXEC, 0o600)
	switch {
	case err == nil:
		return f.Close()
	case errors.Is(err, unix.EROFS):
		return fmt.Errorf("%w: %s", block.ErrReadOnly, point)
	case errors.Is(err, unix.EIO), errors.Is(err, unix.EUCLEAN), errors.Is(err, unix.EBADMSG):
		return fmt.Errorf("%w: %s: %w", block.ErrIO, point, err)
	}
	return nil // not a fault: the file system is full, or its root is immutable
}

// ErrShutDown accompanies block.ErrIO when an error has shut the file system down. All I/O fails
// until it is remounted.
var ErrShutDown = errors.New("the file system was shut down by an error")

// Usage returns the space and inode usage of a mounted file system. It may block indefinitely.
func (l *Linux) Usage(point string) (Usage, error) { return usageCall().Run(point) }

func usageAt(point string) (Usage, error) {
	root, err := lookAtRoot(point)
	if err != nil {
		return Usage{}, err
	}
	var s unix.Statfs_t
	for err = unix.EINTR; errors.Is(err, unix.EINTR); {
		err = unix.Statfs(point, &s)
	}
	if err != nil {
		return Usage{}, fmt.Errorf("%w: %s: %w", block.ErrIO, point, err)
	}
	unit := cmp.Or(s.Frsize, s.Bsize)
	return Usage{
		Total: int64(s.Blocks) * unit, Used: int64(s.Blocks-s.Bfree) * unit, Available: int64(s.Bavail) * unit,
		Inodes: int64(s.Files), InodesUsed: int64(s.Files - s.Ffree), InodesAvail: int64(s.Ffree),
		Errors: errorsOf(number(root.Dev)),
	}, nil
}

// lookAtRoot stats the root of the mount at point. After a shutdown XFS still answers statfs, but
// fails this call. An error in resolving the path belongs to another file system.
func lookAtRoot(point string) (root unix.Stat_t, err error) {
	fd, err := unix.Open(point, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return root, fmt.Errorf("%w: %s: %w", block.ErrIO, point, err)
	}
	defer unix.Close(fd)
	err = unix.Fstat(fd, &root)
	switch {
	case errors.Is(err, unix.EIO):
		return root, fmt.Errorf("%w: %w: %s", block.ErrIO, ErrShutDown, point)
	case err != nil:
		return root, fmt.Errorf("%w: %s: %w", block.ErrIO, point, err)
	}
	return root, nil
}

// errorsOf returns the error count of the ext4 on a device, or 0 if it has no ext4. On some kernels
// this is the only sign that the file system has stopped accepting writes.
func errorsOf(n Number) int64 {
	device, err := os.Readlink("/sys/dev/block/" + n.String())
	if err != nil {
		return 0
	}
	b, err := os.ReadFile("/sys/fs/ext4/" + filepath.Base(device) + "/errors_count")
	if err != nil {
		return 0
	}
	count, _ := strconv.ParseInt(strings.TrimSpace(string(b)), 10, 64)
	return count
}

// Check makes the repairs that need no confirmation. XFS recovers at mount time by replaying its
// log, which this package never clears. An ext4 is left with an error count of 0, so that any later
// count means that the mount has had an error.
func (l *Linux) Check(device string, t FS) error {
	if t != Ext4 {
		return nil
	}
	if err := perform(task{Do: doRecover, Device: device}); err != nil {
		return err
	}
	if err := e2fsck("-p", device); err != nil {
		return err
	}
	// A journal replay can clear the error flag, and e2fsck then skips the check.
	if count, err := errorCountCall().Run(device); err != nil || count == 0 {
		return err
	}
	return e2fsck("-pf", device)
}

func e2fsck(options, device string) error {
	const corrected, left, refused = 1 | 2, 4, 8
	o, err := run("e2fsck", options, device)
	switch {
	case err != nil:
		return err
	case o.code&^corrected == 0:
		return nil
	case o.code&left != 0:
		return fmt.Errorf("%w: %s has errors that need manual repair: attach the volume elsewhere and run e2fsck: %s",
			block.ErrCorrupt, device, o.text)
	case o.code&refused != 0:
		return fmt.Errorf("%w: e2fsck could not check %s: %s", block.ErrIO, device, o.text)
	}
	return fmt.Errorf("%w: e2fsck %s: %s (exit code %d)", block.ErrIO, device, o.text, o.code)
}

// recoverExt4 lets the kernel replay the journal, with a read-only mount. If writes fail, as on a
// full disk, the kernel keeps the journal, whereas e2fsck would empty it. Any other problem is left
// to e2fsck.
func recoverExt4(device string) error {
	const needsRecovery = 0x4
	if features, err := incompatibleFeatures.read(device); err != nil || features&needsRecovery == 0 {
		return nil // a mount would then discard whatever the journal has
	}
	f := FileSystem{Device: device, Type: Ext4, ReadOnly: true}
	err := discard(open(f, append(parameters(f), parameter{key: "errors", value: "remount-ro"})))
	if errors.Is(err, unix.EIO) || errors.Is(err, unix.ENOSPC) {
		return fmt.Errorf("%w: cannot replay the journal of %s: make room if a disk of the volume is full, "+
			"or else attach the volume elsewhere and run e2fsck", block.ErrIO, device)
	}
	return nil
}

// superblockField is the position of a 32-bit field on the device of an ext4.
type superblockField int64

const (
	incompatibleFeatures superblockField = 1024 + 0x60
	errorCount           superblockField = 1024 + 0x194
)

func (at superblockField) read(device string) (uint32, error) {
	var value [4]byte
	f, err := os.Open(device)
	if err == nil {
		defer f.Close()
		_, err = f.ReadAt(value[:], int64(at))
	}
	if err != nil {
		return 0, fmt.Errorf("%w: the superblock of %s: %w", block.ErrIO, device, err)
	}
	return binary.LittleEndian.Uint32(value[:]), nil
}
