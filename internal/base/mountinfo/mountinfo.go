// Package mountinfo reads the kernel's mount table with mount-utils.
package mountinfo

import (
	"fmt"
	"os"
	"regexp"

	"golang.org/x/sys/unix"
	mountutils "k8s.io/mount-utils"
)

// noSource matches a line's separator and file system type, if the source after them is empty.
var noSource = regexp.MustCompile(`( - \S+)  `)

// Read returns the mounts in a mountinfo file. mount-utils rejects the whole table if one mount has
// an empty source, so Read then parses a copy that calls such sources "none".
func Read(path string) ([]mountutils.MountInfo, error) {
	if mounts, err := mountutils.ParseMountInfo(path); err == nil {
		return mounts, nil
	}
	table, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	fd, err := unix.MemfdCreate("mountinfo", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	corrected := os.NewFile(uintptr(fd), "mountinfo")
	defer corrected.Close()
	if _, err := corrected.Write(noSource.ReplaceAll(table, []byte("$1 none "))); err != nil {
		return nil, err
	}
	return mountutils.ParseMountInfo(fmt.Sprintf("/proc/self/fd/%d", fd))
}
