package storagenode

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

// maxDisks is how many disks the metadata service accepts from one server.
const maxDisks = 1024

// checkNewPath refuses a path that could not be a --disk beside the present disks.
func (c *Config) checkNewPath(path string, disks []replica.Report) error {
	if !filepath.IsAbs(path) || path != filepath.Clean(path) || len(path) > process.MaxText {
		return fmt.Errorf("%w: %.80q: a disk needs an absolute path of at most %d bytes", block.ErrInvalid, path, process.MaxText)
	}
	if info, err := os.Stat(path); errors.Is(err, os.ErrNotExist) || err == nil && !info.IsDir() {
		return fmt.Errorf("%w: %s: there is no such directory: mount the disk's file system there, or create it", block.ErrNotFound, path)
	}
	target, pathBytes := resolved(path), len(path)
	if within(resolved(c.Data), target) {
		return fmt.Errorf("%w: the server's --data %s is inside %s: choose another directory", block.ErrPrecondition, c.Data, path)
	}
	if within(target, resolved(c.raftDir())) {
		return fmt.Errorf("%w: %s belongs to the server's Raft log: choose another directory", block.ErrPrecondition, path)
	}
	for _, d := range disks {
		if d.Path == path {
			return nil
		}
		other := d.Path
		if d.Online { // a failed disk may hang
			other = resolved(other)
		}
		if within(target, other) || within(other, target) {
			return fmt.Errorf("%w: %s overlaps the disk at %s: choose a separate directory", block.ErrPrecondition, path, d.Path)
		}
		pathBytes += len(d.Path)
	}
	if len(disks) >= maxDisks || pathBytes > maxDiskTexts {
		return fmt.Errorf("%w: a server can have %d disks, with %d bytes of paths in total", block.ErrTooLarge, maxDisks, maxDiskTexts)
	}
	return nil
}

// resolved returns a path without symbolic links, if it exists.
func resolved(path string) string {
	target, _ := filepath.EvalSymlinks(path)
	return cmp.Or(target, path)
}

// checkMount refuses to format an empty directory whose mount seems to be missing.
func (s *diskSet) checkMount(path string) error {
	device, err := deviceOf(path)
	if err != nil || !onDevice(path+"/..", device) {
		return nil //nolint:nilerr // formatting reports the error
	}
	if slices.ContainsFunc(s.knownDevices(), func(d rawdisk.Disk) bool { return d.Path == path }) {
		return fmt.Errorf("%w: its block device is not mounted: see `gabion status`", block.ErrPrecondition)
	}
	if s.RequireMounts {
		return fmt.Errorf("%w: it is not a mount point, which --require-mounts demands: mount the disk's file system there", block.ErrPrecondition)
	}
	wasElsewhere := func(d *metapb.Disk) bool {
		fs := d.GetFileSystem()
		return d.GetRemoved() && d.GetPath() == path && strings.HasPrefix(fs, fileSystemPrefix(s.Node)) && fs != fileSystemID(s.Node, device)
	}
	if s.isSystemDevice(device) && slices.ContainsFunc(s.machine.View().Disks(), wasElsewhere) {
		return fmt.Errorf("%w: it is not a mount point, but its previous disk had another file system: mount the new disk there, or use another directory",
			block.ErrPrecondition)
	}
	return nil
}

// isSystemDevice reports whether a device has the root file system, or that of --data.
func (c *Config) isSystemDevice(device uint64) bool {
	return onDevice("/", device) || onDevice(c.Data, device)
}

// fileSystemID identifies a mounted file system in the cluster.
func fileSystemID(node string, device uint64) string {
	return fmt.Sprintf("%s%d:%d", fileSystemPrefix(node), unix.Major(device), unix.Minor(device))
}

// fileSystemPrefix stands for a node's name, which is too long to repeat for every disk.
func fileSystemPrefix(node string) string { return fmt.Sprintf("%016x/", xxhash.Sum64String(node)) }

// deviceOf returns the device number of a path's file system.
func deviceOf(path string) (uint64, error) {
	var st unix.Stat_t
	err := unix.Stat(path, &st)
	return st.Dev, err
}

func onDevice(path string, device uint64) bool {
	d, err := deviceOf(path)
	return err == nil && d == device
}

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
