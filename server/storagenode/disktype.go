package storagenode

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// The detected types of disks.
const (
	typeHDD  = "hdd"
	typeSSD  = "ssd"
	typeNVMe = "nvme"
)

// maxStacking bounds the depth of stacked block devices.
const maxStacking = 16

// diskType returns the type that this server reports for a disk on the given device.
func (c *Config) diskType(device uint64) string {
	if c.DiskType != "" {
		return c.DiskType
	}
	return sysfs("/sys").typeOf(device, maxStacking)
}

// sysfs is the root of a sysfs tree.
type sysfs string

// typeOf returns the type of a block device, or "" if it is unknown.
func (root sysfs) typeOf(device uint64, depth int) string {
	return root.typeAt(fmt.Sprintf("%s/dev/block/%d:%d", root, unix.Major(device), unix.Minor(device)), depth)
}

// typeAt follows a device's link down to the hardware: from a partition to its drive, from a
// device-mapper or md device to its slowest member, and from a loop device to its file.
func (root sysfs) typeAt(link string, depth int) string {
	dir, err := filepath.EvalSymlinks(link)
	if err != nil || depth == 0 {
		return ""
	}
	if attribute(dir, "partition") != "" {
		dir = filepath.Dir(dir)
	}
	if members, _ := os.ReadDir(filepath.Join(dir, "slaves")); len(members) > 0 {
		bySpeed := []string{"", typeHDD, typeSSD, typeNVMe}
		slowest := len(bySpeed) - 1
		for _, m := range members {
			slowest = min(slowest, slices.Index(bySpeed, root.typeAt(filepath.Join(dir, "slaves", m.Name()), depth-1)))
		}
		return bySpeed[slowest]
	}
	if device, err := deviceOf(attribute(dir, "loop/backing_file")); err == nil {
		if backing := root.typeOf(device, depth-1); backing != "" {
			return backing
		}
	}
	switch rotational := attribute(dir, "queue/rotational"); {
	case rotational == "1":
		return typeHDD
	case strings.HasPrefix(filepath.Base(dir), "nvme"):
		return typeNVMe
	case rotational == "0":
		return typeSSD
	}
	return ""
}

// attribute returns the value of a sysfs attribute, or "" if the device has none.
func attribute(dir, name string) string {
	b, _ := os.ReadFile(filepath.Join(dir, name))
	return strings.TrimSuffix(string(b), "\n")
}
