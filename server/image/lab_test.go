package image

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// The lab is a disk of small extents in a memory file system, and the same
// for tests that need a real one.
const (
	extent = block.MinExtentSize
	region = extent / block.RegionsPerExtent
)

var (
	labCluster = block.ClusterID{UUID: block.UUID{0xc1}}
	labBoot    = block.UUID{0xb0}
	volA       = block.VolumeID{UUID: block.UUID{0xa}}
	volB       = block.VolumeID{UUID: block.UUID{0xb}}
	volC       = block.VolumeID{UUID: block.UUID{0xc}}
	volD       = block.VolumeID{UUID: block.UUID{0xd}}
	volE       = block.VolumeID{UUID: block.UUID{0xe}}
)

func labConfig() Config {
	return Config{
		Path: "/disk", Cluster: labCluster, Geometry: block.Geometry{ExtentSize: extent},
		InstanceFile: "/state/disk.json", Boot: labBoot, Process: block.NewUUID(),
	}
}

// labFS returns a memory file system with a disk that has been initialised.
func labFS(t testing.TB) *vfstest.Mem {
	t.Helper()
	m := vfstest.NewMem()
	testkit.Check(t, m.MkdirAll("/disk"))
	testkit.Check(t, m.MkdirAll("/state"))
	_, err := Init(m, "/disk", labCluster, block.Geometry{ExtentSize: extent})
	testkit.Check(t, err)
	return m
}

func openDisk(t testing.TB, fs vfs.FS, change ...func(*Config)) *Disk {
	t.Helper()
	c := labConfig()
	for _, f := range change {
		f(&c)
	}
	d, err := Open(fs, c)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = d.Close() })
	return d
}

// newImage creates an image of size bytes, sealed at 1, with its first extent group allocated.
func newImage(t testing.TB, d *Disk, id block.VolumeID, size int64) *Image {
	t.Helper()
	i, err := d.CreateImage(Description{ID: id, Name: "vol", Size: size, Version: 1, Policy: map[string]string{"replicas": "1"}})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(1, 0))
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{0}))
	return i
}

func getImage(t testing.TB, d *Disk, id block.VolumeID) *Image {
	t.Helper()
	i, err := d.Image(id)
	testkit.Check(t, err)
	return i
}

func fill(b byte, n int) []byte { return bytes.Repeat([]byte{b}, n) }

func put(seq int, off int64, p []byte) *block.IO {
	return &block.IO{Generation: 1, Sequence: block.Sequence(seq), Op: block.OpWrite, Offset: off, Length: int64(len(p)), Data: p}
}

func erase(op block.Op, noHole bool, off, length int64) *block.IO {
	return &block.IO{Generation: 1, Op: op, NoHole: noHole, Offset: off, Length: length}
}

// do reserves and writes, as a replica does.
func do(i *Image, w *block.IO) error {
	if err := i.Reserve(w); err != nil {
		return err
	}
	return i.Write(w)
}

func get(t testing.TB, i *Image, off int64, n int) []byte {
	t.Helper()
	p := make([]byte, n)
	testkit.Check(t, i.ReadAt(p, off))
	return p
}

func isAll(t testing.TB, p []byte, b byte) {
	t.Helper()
	if bytes.Count(p, []byte{b}) != len(p) {
		n := slices.IndexFunc(p, func(c byte) bool { return c != b })
		t.Fatalf("byte %d is not %d: %x", n, b, p[n:min(len(p), n+8)])
	}
}

func want(t testing.TB, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got error %v, want %v", err, target)
	}
}

// allGroups lists every extent group of the volume.
func allGroups(i *Image) (groups []block.GroupIndex) {
	for r := range block.GroupIndex(i.handle.Index.Geometry.ExtentGroups(i.Size())) {
		groups = append(groups, r)
	}
	return groups
}

// dirtyExtentsOf returns an extent's in-memory dirty bits.
func dirtyExtentsOf(i *Image, e block.ExtentIndex) (behind, unflushed uint64) {
	r := i.handle.Index.InMemory(e)
	return r.Behind, r.Unflushed
}

// inject puts rules between the disk and its file system.
func inject(t testing.TB, fs vfs.FS) (vfs.FS, *vfstest.Rules) {
	t.Helper()
	rules := new(vfstest.Rules)
	return vfstest.Inject(fs, rules.Hook), rules
}

// realDisk is a disk in a directory of the real file system.
func realDisk(t *testing.T) (vfs.FS, Config) {
	t.Helper()
	return realDiskAt(t, t.TempDir())
}

func realDiskAt(t *testing.T, path string) (vfs.FS, Config) {
	t.Helper()
	c := labConfig()
	c.Path = path
	c.InstanceFile = t.TempDir() + "/disk.json"
	_, err := Init(vfs.OS{}, c.Path, c.Cluster, c.Geometry)
	testkit.Check(t, err)
	return vfs.OS{}, c
}

const grain = grid.Grain
