package vfs

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/shm"
)

// OS is the real file system.
type OS struct{}

// OpenDir implements FS.
func (OS) OpenDir(path string) (Dir, error) {
	fd, err := openat(unix.AT_FDCWD, path, unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, wrap("open directory", path, err)
	}
	return &osDir{fd: fd, name: path, ring: new(ring), top: true}, nil
}

// SharedMemory implements FS.
func (OS) SharedMemory(name, anchor string) (shm.Memory, error) { return shm.Open(name, anchor) }

type osDir struct {
	fd   int
	name string
	ring *ring // shared by everything opened below the top directory
	top  bool  // this is the top directory, which owns the ring
}

// retry repeats a call that a signal interrupted.
func retry(call func() error) error {
	for {
		if err := call(); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}

func openat(dir int, name string, flags int, mode uint32) (fd int, err error) {
	err = retry(func() (e error) {
		fd, e = unix.Openat(dir, name, flags|unix.O_CLOEXEC, mode)
		return e
	})
	return fd, err
}

func (d *osDir) Open(name string, flag Flag) (File, error) {
	if err := CheckName("open", name); err != nil {
		return nil, err
	}
	flags := unix.O_RDWR
	if flag&ReadOnly != 0 {
		flags = unix.O_RDONLY
	}
	if flag&Create != 0 {
		flags |= unix.O_CREAT
	}
	if flag&Exclusive != 0 {
		flags |= unix.O_EXCL
	}
	if flag&Direct != 0 {
		flags |= unix.O_DIRECT
	}
	// O_NONBLOCK keeps a stray FIFO from blocking the open. It has no effect on a regular file.
	flags |= unix.O_NOFOLLOW | unix.O_NONBLOCK
	// Without O_NOATIME, the first read after each write would change the file system's journal.
	fd, err := openat(d.fd, name, flags|unix.O_NOATIME, 0o600)
	if errors.Is(err, unix.EPERM) { // the file has another owner
		fd, err = openat(d.fd, name, flags, 0o600)
	}
	if err != nil {
		if flag&Direct != 0 && errors.Is(err, unix.EINVAL) {
			err = unix.EOPNOTSUPP
		}
		return nil, wrap("open", name, err)
	}
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil || st.Mode&unix.S_IFMT != unix.S_IFREG {
		_ = unix.Close(fd)
		if err != nil {
			return nil, wrap("open", name, err)
		}
		return nil, &OpError{Op: "open", Name: name, Kind: block.ErrInvalid, Cause: errors.New("not a regular file")}
	}
	f := &osFile{fd: fd, name: name, direct: flag&Direct != 0, pread: unix.Pread, pwrite: unix.Pwrite, inode: d.ring.inodes.acquire(st.Ino)}
	if r := d.ring; f.direct {
		f.pread, f.pwrite = readDirect, writeDirect
		f.reads, f.writes = newQueue(r, &r.reads, &f.inode.reads), newQueue(r, &r.writes, &f.inode.writes)
	}
	return f, nil
}

func (d *osDir) OpenDir(name string) (Dir, error) {
	if err := CheckName("open directory", name); err != nil {
		return nil, err
	}
	fd, err := openat(d.fd, name, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return nil, wrap("open directory", name, err)
	}
	return &osDir{fd: fd, name: name, ring: d.ring}, nil
}

func (d *osDir) Mkdir(name string) error {
	if err := CheckName("mkdir", name); err != nil {
		return err
	}
	return wrap("mkdir", name, unix.Mkdirat(d.fd, name, 0o700))
}

func (d *osDir) Rename(name string, to Dir, newName string) error {
	if err := errors.Join(CheckName("rename", name), CheckName("rename", newName)); err != nil {
		return err
	}
	target, ok := to.(*osDir)
	if !ok {
		return &OpError{Op: "rename", Name: name, Kind: block.ErrInvalid, Cause: errors.New("target is on another file system")}
	}
	return wrap("rename", name, unix.Renameat(d.fd, name, target.fd, newName))
}

func (d *osDir) Unlink(name string) error {
	if err := CheckName("unlink", name); err != nil {
		return err
	}
	return wrap("unlink", name, unix.Unlinkat(d.fd, name, 0))
}

func (d *osDir) Rmdir(name string) error {
	if err := CheckName("rmdir", name); err != nil {
		return err
	}
	return wrap("rmdir", name, unix.Unlinkat(d.fd, name, unix.AT_REMOVEDIR))
}

func (d *osDir) ReadDir() ([]Entry, error) {
	// Use a separate descriptor, because it holds the read position.
	fd, err := openat(d.fd, ".", unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, wrap("read directory", d.name, err)
	}
	f := os.NewFile(uintptr(fd), d.name)
	defer f.Close()
	list, err := f.ReadDir(-1)
	if err != nil {
		return nil, wrap("read directory", d.name, err)
	}
	entries := make([]Entry, len(list))
	for i, e := range list {
		entries[i] = Entry{Name: e.Name(), Dir: e.IsDir()}
	}
	slices.SortFunc(entries, func(a, b Entry) int { return strings.Compare(a.Name, b.Name) })
	return entries, nil
}

func (d *osDir) Stat(name string) (Info, error) {
	if err := CheckName("stat", name); err != nil {
		return Info{}, err
	}
	var st unix.Stat_t
	if err := unix.Fstatat(d.fd, name, &st, unix.AT_SYMLINK_NOFOLLOW); err != nil {
		return Info{}, wrap("stat", name, err)
	}
	return info(&st), nil
}

func info(st *unix.Stat_t) Info {
	return Info{
		Size: st.Size, Allocated: st.Blocks * 512, Inode: st.Ino, Device: uint64(st.Dev), //nolint:unconvert // width differs by platform
		Links: uint64(st.Nlink), Dir: st.Mode&unix.S_IFMT == unix.S_IFDIR, //nolint:unconvert // likewise
		Changed: st.Ctim.Nano(),
	}
}

func (d *osDir) Sync() error {
	return wrapSync("sync directory", d.name, flush(unix.SYS_FSYNC, d.fd))
}

func (d *osDir) Lock() error {
	err := retry(func() error { return unix.Flock(d.fd, unix.LOCK_EX|unix.LOCK_NB) })
	if errors.Is(err, unix.EWOULDBLOCK) {
		return &OpError{Op: "lock", Name: d.name, Kind: block.ErrInUse, Cause: errors.New("another process holds the lock")}
	}
	return wrap("lock", d.name, err)
}

func (d *osDir) Space() (Space, error) {
	var st unix.Statfs_t
	if err := retry(func() error { return unix.Fstatfs(d.fd, &st) }); err != nil {
		return Space{}, wrap("statfs", d.name, err)
	}
	return Space{Capacity: int64(st.Blocks) * st.Frsize, Available: int64(st.Bavail) * st.Frsize}, nil
}

func (d *osDir) Close() error {
	if d.top {
		d.ring.close()
	}
	// A child process shares the descriptor until its exec, and would keep the lock that long.
	_ = unix.Flock(d.fd, unix.LOCK_UN)
	return wrap("close", d.name, unix.Close(d.fd))
}

// statxMntIDUnique asks for a mount id that is never reused (Linux 6.8).
const statxMntIDUnique = 0x4000

var fsTypes = map[uint32]string{
	0x58465342: "xfs",
	0xEF53:     "ext4",
	0x9123683E: "btrfs",
	0x01021994: "tmpfs",
	0x794C7630: "overlay",
}

// Identity distinguishes successive mounts. It prefers the kernfs inode of the superblock's
// directory in /sys/fs, which is the same in every bind mount and container, and changes each time
// the file system is mounted. The first fallback is the unique mount id, which errs on the safe
// side by also changing with the mount point. Before Linux 6.8 it is the plain mount id, which the
// kernel reuses.
func (d *osDir) Identity() (Identity, error) {
	var stx unix.Statx_t
	mask := unix.STATX_INO | unix.STATX_MNT_ID | statxMntIDUnique
	if err := unix.Statx(d.fd, "", unix.AT_EMPTY_PATH, mask, &stx); err != nil {
		return Identity{}, wrap("stat", d.name, err)
	}
	var sfs unix.Statfs_t
	if err := unix.Fstatfs(d.fd, &sfs); err != nil {
		return Identity{}, wrap("statfs", d.name, err)
	}
	id := Identity{
		Device: unix.Mkdev(stx.Dev_major, stx.Dev_minor),
		Inode:  stx.Ino,
		Type:   fsTypes[uint32(sfs.Type)],
	}
	if id.Type == "" {
		id.Type = "0x" + strconv.FormatUint(uint64(uint32(sfs.Type)), 16)
	}
	var err error
	if id.Mount, err = superblock(id.Type, stx.Dev_major, stx.Dev_minor); err != nil {
		return Identity{}, wrap("stat", d.name, err)
	}
	if id.Mount == "" {
		kind := "unique-mount"
		if id.Reusable = stx.Mask&statxMntIDUnique == 0; id.Reusable {
			kind = "mount"
		}
		id.Mount = fmt.Sprintf("%s/%d", kind, stx.Mnt_id)
	}
	return id, nil
}

// superblock returns "" if the file system has no entry in /sys/fs. ENOMEM is an error instead: the
// entry may exist, and the fallback id would look like a different mount.
func superblock(fsType string, major, minor uint32) (string, error) {
	link, err := os.Readlink(fmt.Sprintf("/sys/dev/block/%d:%d", major, minor))
	device := filepath.Base(link)
	var st unix.Stat_t
	if err == nil {
		err = unix.Lstat(filepath.Join("/sys/fs", fsType, device), &st)
	}
	switch {
	case errors.Is(err, unix.ENOMEM):
		return "", err
	case err != nil:
		return "", nil
	}
	return fmt.Sprintf("%s/%s/%d", fsType, device, st.Ino), nil
}
