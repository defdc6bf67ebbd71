// Package mountinfo reads the kernel's mount table with mount-utils. That library rejects the whole
// table if one mount has an empty source; this package corrects such a line.
package mountinfo

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"golang.org/x/sys/unix"
	mountutils "k8s.io/mount-utils"
)

// Mount is one line of the table. Its paths are unescaped.
type Mount struct {
	ID, Parent   int
	Major, Minor uint32
	Root         string // the path within the file system
	Point        string
	Options      []string
	Type         string
	Source       string // "none" if it is empty; a "#" stays escaped as \043
	SuperOptions []string
}

// ErrMalformed accompanies the mounts of the other lines if a line cannot be parsed.
var ErrMalformed = errors.New("malformed mountinfo line")

var (
	wellFormed = regexp.MustCompile(`^\d+ \d+ \d+:\d+ (\S+ ){3,}- \S+ \S+ \S`)
	noSource   = regexp.MustCompile(`( - \S+)  `)
)

// Read parses a mountinfo file.
func Read(path string) ([]Mount, error) {
	if mounts, err := parseFile(path); err == nil {
		return mounts, nil
	}
	table, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return Parse(string(table))
}

// Parse parses the text of a mountinfo file.
func Parse(table string) ([]Mount, error) {
	fd, err := unix.MemfdCreate("mountinfo", unix.MFD_CLOEXEC) // the library reads only files
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	corrected := os.NewFile(uintptr(fd), "mountinfo")
	defer corrected.Close()
	var malformed error
	for line := range strings.Lines(noSource.ReplaceAllString(table, "$1 none ")) {
		if !wellFormed.MatchString(line) {
			malformed = fmt.Errorf("%w %.200q", ErrMalformed, line)
		} else if _, err := corrected.WriteString(line); err != nil {
			return nil, err
		}
	}
	mounts, err := parseFile(fmt.Sprintf("/proc/self/fd/%d", fd))
	if err != nil {
		return nil, err
	}
	return mounts, malformed
}

func parseFile(path string) (mounts []Mount, err error) {
	infos, err := mountutils.ParseMountInfo(path)
	for _, i := range infos {
		mounts = append(mounts, Mount{
			ID: i.ID, Parent: i.ParentID, Major: uint32(i.Major), Minor: uint32(i.Minor),
			Root: i.Root, Point: i.MountPoint, Options: i.MountOptions,
			Type: i.FsType, Source: i.Source, SuperOptions: i.SuperOptions,
		})
	}
	return mounts, err
}
