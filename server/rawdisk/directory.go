package rawdisk

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// The server can write to the data directory, and with the chart also to that of the mount points.
// Every change there therefore starts from an open directory, and follows no link.

// openDirectory opens h.data or h.mounts.
func (h *Host) openDirectory(path string) (*os.File, error) {
	flags := os.O_RDONLY | unix.O_DIRECTORY
	if h.NoFollow {
		flags |= unix.O_NOFOLLOW
	}
	return os.OpenFile(path, flags, 0)
}

// below returns the path of an entry in an open directory.
func below(dir *os.File, name string) string {
	return fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), name)
}

// giveToOwner gives an entry to the owner of its directory, because the server may not be root.
func giveToOwner(dir *os.File, name string) error {
	var owner, entry unix.Stat_t
	if err := unix.Fstat(int(dir.Fd()), &owner); err != nil || owner.Uid == 0 || os.Geteuid() != 0 {
		return err
	}
	fd, err := unix.Openat(int(dir.Fd()), name, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()
	if err := unix.Fstat(fd, &entry); err != nil || entry.Nlink != 1 { // a hard link could be any file
		return err
	}
	return unix.Fchownat(fd, "", int(owner.Uid), int(owner.Gid), unix.AT_EMPTY_PATH)
}
