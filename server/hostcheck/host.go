package hostcheck

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/mountinfo"
)

// maxStacking bounds the depth of stacked block devices.
const maxStacking = 16

// Host is a machine's mount table at one moment, and its block devices.
type Host struct {
	mounts []mountinfo.Mount
	sysfs  string
}

// Local describes this machine. If the mount table is unreadable, all file systems are unknown.
func Local() Host {
	mounts, _ := mountinfo.Read("/proc/self/mountinfo")
	return Host{mounts, "/sys"}
}

// Stat describes a directory. It is the only function here that accesses one.
func Stat(path string) (Dir, error) {
	var own, parent unix.Stat_t
	if err := unix.Stat(path, &own); err != nil {
		return Dir{}, &os.PathError{Op: "stat", Path: path, Err: err}
	}
	isRoot := unix.Stat(path+"/..", &parent) != nil || parent.Dev != own.Dev
	return Dir{Path: path, Device: own.Dev, MountPoint: isRoot}, nil
}

func (h Host) describe(d Dir) subject {
	m := h.mountOf(d)
	link := fmt.Sprintf("%s/dev/block/%d:%d", h.sysfs, unix.Major(d.Device), unix.Minor(d.Device))
	return subject{Dir: d, fileSystem: m.Type, options: m.SuperOptions, drives: drivesBelow(link, maxStacking), fastCommits: fastCommits(link)}
}

// fastCommits reports whether a device has an ext4 that has used its feature fast_commit. The kernel
// shows that feature only in these statistics, from the first sync on.
func fastCommits(link string) bool {
	device, err := os.Readlink(link)
	if err != nil {
		return false
	}
	stats, err := os.ReadFile(filepath.Join("/proc/fs/ext4", filepath.Base(device), "fc_info"))
	return err == nil && !strings.Contains(string(stats), "\n0 commits\n0 ineligible\n")
}

// mountOf finds a directory's file system by its device number. A btrfs subvolume has a number of
// its own, so the fallback is the innermost mount that contains the path.
func (h Host) mountOf(d Dir) (found mountinfo.Mount) {
	path, _ := filepath.Abs(d.Path)
	for _, m := range h.mounts {
		if unix.Mkdev(m.Major, m.Minor) == d.Device {
			return m
		}
		if strings.HasPrefix(path+"/", strings.TrimSuffix(m.Point, "/")+"/") && len(m.Point) >= len(found.Point) {
			found = m
		}
	}
	return found
}

// drivesBelow follows a device's link in sysfs from a partition to its drive, and from a
// device-mapper or md device to its members. A loop device counts as a drive.
func drivesBelow(link string, depth int) (drives []string) {
	dir, err := filepath.EvalSymlinks(link)
	if err != nil || depth == 0 {
		return nil
	}
	if _, err := os.Stat(filepath.Join(dir, "partition")); err == nil {
		dir = filepath.Dir(dir)
	}
	members, _ := os.ReadDir(filepath.Join(dir, "slaves"))
	if len(members) == 0 {
		return []string{filepath.Base(dir)}
	}
	for _, m := range members {
		drives = append(drives, drivesBelow(filepath.Join(dir, "slaves", m.Name()), depth-1)...)
	}
	return drives
}
