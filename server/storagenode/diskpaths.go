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
