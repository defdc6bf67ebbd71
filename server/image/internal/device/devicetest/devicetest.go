// Package devicetest gives the tests of an image's layers a disk in memory.
package devicetest

import (
	"errors"
	"log/slog"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// Extent is the size of the disk's extents, in bytes.
const Extent = block.MinExtentSize

// Disk is an open device without images. Set its exported fields before the first image opens.
type Disk struct {
	*device.Device
	Mem   *vfstest.Mem
	Rules vfstest.Rules
	// Before, if set, sees each file operation before the Rules do.
	Before func(vfstest.Op)
}

// New returns an empty disk.
func New(t testing.TB) *Disk {
	m := vfstest.NewMem()
	testkit.Check(t, m.MkdirAll("/disk/"+device.VolumesDir))
	return open(t, m)
}

// AfterPowerCut returns a disk with only the durable content of d.
func (d *Disk) AfterPowerCut(t testing.TB) *Disk { return open(t, d.Mem.Crash(0)) }

func open(t testing.TB, m *vfstest.Mem) *Disk {
	t.Helper()
	d := &Disk{Device: device.New(slog.New(slog.DiscardHandler), nil), Mem: m}
	fs := vfstest.Inject(m, func(op vfstest.Op) error {
		if d.Before != nil {
			d.Before(op)
		}
		return d.Rules.Hook(op)
	})
	d.Geometry, d.Dir = block.Geometry{ExtentSize: Extent}, testkit.Must(fs.OpenDir("/disk"))
	d.Space.Dir = d.Dir
	testkit.Check(t, errors.Join(d.OpenInstance(fs, "", block.UUID{}, vfs.Identity{}, false), d.OpenDirs()))
	testkit.Must(d.Space.Refresh())
	return d
}

// ImageDir opens a directory among the volumes, which it creates durably if necessary.
func (d *Disk) ImageDir(name string) vfs.Dir {
	return testkit.Must(d.Subdirectory(d.Volumes, name, true))
}
