package rig

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

// SmallestXFS is the size of the smallest file system that mkfs.xfs creates.
const SmallestXFS = 300 << 20

// Disk describes a file system on a loop device. Its sparse image is the mount point plus ".img".
type Disk struct {
	FS   string // "xfs" or "ext4"
	Size int64
	Mkfs []string // options of mkfs
}

// XFS describes one XFS disk for each size.
func XFS(sizes ...int64) (disks []Disk) {
	for _, size := range sizes {
		disks = append(disks, Disk{FS: "xfs", Size: size})
	}
	return disks
}

// Mount mounts a disk until the test ends, and returns its path for cluster.Options.Disks.
func Mount(t testing.TB, fs string, size int64) string {
	t.Helper()
	d, owner := Disk{FS: fs, Size: size}, resourcesOf(t)
	d.need(t)
	dir, err := owner.tempDir()
	testkit.Check(t, err)
	point := filepath.Join(dir, "disk")
	testkit.Check(t, d.mount(point, owner))
	return point
}

func (d Disk) need(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can mount")
	}
	testkit.Need(t, "mkfs."+d.FS, "mount", "umount")
}

func (d Disk) mount(point string, owner *resources) error {
	if err := loopdisk.Mount(point+".img", point, d.FS, d.Size, d.Mkfs...); err != nil {
		return err
	}
	owner.onRelease(func() { loopdisk.Unmount(point) })
	return nil
}
