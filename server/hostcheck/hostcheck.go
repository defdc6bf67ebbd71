// Package hostcheck checks the storage below a server's directories. `gabion doctor` prints its
// findings, and a running server reports them to `gabion status`. The checks read only the mount
// table and sysfs, so a hung disk cannot block them.
package hostcheck

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/mountinfo"
)

// The names of the checks. Scripts rely on them.
const (
	MountPoint       = "mount-point"
	SharedFileSystem = "shared-file-system"
	FileSystem       = "file-system"
	Volatile         = "volatile"
	Barriers         = "barriers"
	SharedDevice     = "shared-device"
	NetworkDevice    = "nbd-device"
)

// Risks returns the checks whose failure breaks a guarantee of the manual. The others find setups
// that work as documented, such as plain directories.
func Risks() []string { return []string{Volatile, Barriers, SharedDevice, NetworkDevice} }

// Dir is a server's --data or one of its disks.
type Dir struct {
	Path       string
	Data       bool   // it is --data
	Device     uint64 // of its file system
	MountPoint bool   // its parent is on another file system
}

// Finding is the result of one check of one directory.
type Finding struct {
	Check   string
	Dir     Dir
	Message string
	Remedy  string // empty if the check passed
}

// Failed reports whether the check found a problem.
func (f Finding) Failed() bool { return f.Remedy != "" }

// subject is a directory with the storage below it.
type subject struct {
	Dir
	fileSystem  string   // its type; empty if unknown
	options     []string // of its file system
	drives      []string // the kernel's names of the devices at the bottom of its stack
	fastCommits bool
}

// check examines one directory. earlier holds the directories before it, so that a problem of two
// directories is found once.
type check struct {
	name      string
	disksOnly bool
	run       func(s subject, earlier []subject) (message, remedy string)
}

func checks() []check {
	return []check{
		{MountPoint, true, mountPoint},
		{SharedFileSystem, true, sharedFileSystem},
		{SharedDevice, true, sharedDevice},
		{FileSystem, true, fileSystem},
		{Volatile, false, volatile},
		{Barriers, false, barriers},
		{NetworkDevice, false, networkDevice},
	}
}

// Check runs every check on every directory. --data must come first.
func (h Host) Check(dirs []Dir) (findings []Finding) {
	var earlier []subject
	for _, d := range dirs {
		s := h.describe(d)
		for _, c := range checks() {
			if !c.disksOnly || !d.Data {
				message, remedy := c.run(s, earlier)
				findings = append(findings, Finding{c.name, d, message, remedy})
			}
		}
		earlier = append(earlier, s)
	}
	return findings
}

func mountPoint(s subject, _ []subject) (message, remedy string) {
	if s.MountPoint {
		return "it is a mount point", ""
	}
	return "it is not a mount point, so volumes can fill the parent's file system", "mount the disk's file system there"
}

func sharedFileSystem(s subject, earlier []subject) (message, remedy string) {
	for _, other := range slices.Backward(earlier) {
		if other.Device == s.Device {
			return "it shares a file system with " + other.Path + ", so they fill up and fail together", "give each disk its own file system"
		}
	}
	return "no other given directory is on its file system", ""
}

// sharedDevice allows --data beside a disk: a server with one drive is a supported setup.
func sharedDevice(s subject, earlier []subject) (message, remedy string) {
	for _, other := range earlier {
		i := slices.IndexFunc(s.drives, func(drive string) bool { return slices.Contains(other.drives, drive) })
		if i >= 0 && !other.Data && other.Device != s.Device {
			return "it shares the device " + s.drives[i] + " with " + other.Path + ", so they fail together and slow each other down",
				"use one disk per device"
		}
	}
	return "no other disk's file system is on its devices", ""
}

func fileSystem(s subject, _ []subject) (message, remedy string) {
	switch s.fileSystem {
	case "xfs":
		return "xfs", ""
	case "":
		return "its file system is not in the mount table", "mount /proc, or check that it is XFS"
	}
	return "it is on " + s.fileSystem + ", which may limit the size of volumes (16 TiB on ext4)", "use XFS"
}

func volatile(s subject, _ []subject) (message, remedy string) {
	const local = "use a file system on a local disk"
	switch s.fileSystem {
	case "tmpfs", "ramfs", "rootfs", "devtmpfs":
		return "it is on " + s.fileSystem + ", so a reboot loses its content", local
	case "overlay":
		return "it is on overlay, so its content ends with the container", local
	}
	if drive := s.drive("zram", "ram"); drive != "" {
		return "it is on the RAM disk " + drive + ", so a reboot loses its content", local
	}
	return "its file system is persistent", ""
}

func barriers(s subject, _ []subject) (message, remedy string) {
	for _, option := range []string{"nobarrier", "barrier=0", "fsync_mode=nobarrier"} {
		if slices.Contains(s.options, option) {
			return "it is mounted with " + option + ", so a power loss can lose flushed writes", "mount it without that option"
		}
	}
	if s.fastCommits { // ext4 then skips a sync that arrives during another
		return "its ext4 has the feature fast_commit, so a power loss can lose flushed writes",
			"unmount it, and run tune2fs -O ^fast_commit on its device"
	}
	return "its file system flushes the device's cache", ""
}

func networkDevice(s subject, _ []subject) (message, remedy string) {
	const nbdMajor = 43
	if unix.Major(s.Device) == nbdMajor || s.drive("nbd") != "" {
		return "it is on an NBD device, which can deadlock the server", "use a local disk"
	}
	return "it is not on an NBD device", ""
}

// drive returns the first of the directory's drives that belongs to one of the drivers, or "".
func (s subject) drive(drivers ...string) string {
	for _, name := range s.drives {
		if slices.Contains(drivers, strings.TrimRight(name, "0123456789")) {
			return name
		}
	}
	return ""
}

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
