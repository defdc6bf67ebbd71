package vfs

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"
)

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
