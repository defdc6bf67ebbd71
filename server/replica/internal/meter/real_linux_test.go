package meter

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	imagestore "github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

const mib = 1 << 20

// dataFile creates an image and opens its data file.
func dataFile(t *testing.T, d *imagestore.Disk, path string, n byte) vfs.File {
	t.Helper()
	_, err := d.CreateImage(imagestore.Description{ID: id(n), Size: 128 * mib})
	testkit.Check(t, err)
	dir, err := vfs.OS{}.OpenDir(filepath.Join(path, "volumes", id(n).String()))
	testkit.Check(t, err)
	defer dir.Close()
	f, err := dir.Open("head.img", 0)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

func TestRealXFS(t *testing.T) {
	_, point := loopdisk.MountTemp(t, "xfs")
	c := imagestore.Config{Path: point, Cluster: block.ClusterID{UUID: block.UUID{1}}, Geometry: block.Geometry{ExtentSize: 4 * mib}}
	_, err := imagestore.Init(vfs.OS{}, c.Path, c.Cluster, c.Geometry)
	testkit.Check(t, err)
	d, err := imagestore.Open(vfs.OS{}, c)
	testkit.Check(t, err)
	defer d.Close()
	source, snapshot := dataFile(t, d, c.Path, 1), dataFile(t, d, c.Path, 2)
	empty, err := d.Usage()
	testkit.Check(t, err)
	m := New(c.Geometry, func(block.VolumeID) []block.VolumeID { return d.Images() })
	measure := func(when string) (ofSource, ofSnapshot *Space) {
		t.Helper()
		m.Measure(d, time.Hour)
		_, spaces := m.Measure(d, time.Hour)
		now, err := d.Usage()
		testkit.Check(t, err)
		ofSource, ofSnapshot = spaces[id(1)], spaces[id(2)]
		taken, charged := empty.Available-now.Available, ofSource.Charged+ofSnapshot.Charged
		t.Logf("%s: %d bytes taken, %d charged: %+v, %+v", when, taken, charged, ofSource, ofSnapshot)
		if charged < taken*97/100 || charged > taken*103/100 {
			t.Error("the charges differ from the file system's figure")
		}
		return ofSource, ofSnapshot
	}
	write := func(off int64, n int) {
		_, err := source.WriteAt(make([]byte, n), off)
		testkit.Check(t, err)
	}

	write(48*mib, 48*mib)
	want := &Space{Exclusive: 48 * mib, Charged: 48 * mib, Unshared: 48 * mib, ExtentGroups: []GroupSpace{{0, 16 * mib}, {1, 32 * mib}}}
	if got, _ := measure("before write-back"); !got.Equal(want) {
		t.Errorf("want %+v", want)
	}
	testkit.Check(t, snapshot.CloneRange(source, 0, 0, 128*mib))
	want = &Space{Charged: 24 * mib, ExtentGroups: []GroupSpace{{0, 8 * mib}, {1, 16 * mib}}}
	if a, b := measure("cloned"); !a.Equal(want) || !b.Equal(want) {
		t.Errorf("want %+v", want)
	}
	testkit.Check(t, source.SetCopySize(128<<10)) // as under a heavy writer
	const overwritten = 4 * batchExtents
	for i := range int64(overwritten) {
		write(48*mib+i*8*page, page)
	}
	measure("with copy-on-write reservations")
	testkit.Check(t, source.Sync())
	if a, b := measure("written back"); a.Exclusive < overwritten*page || b.Exclusive != overwritten*page {
		t.Errorf("want %d exclusive bytes", overwritten*page)
	}
	testkit.Check(t, source.PunchHole(0, 128*mib))
	if _, b := measure("trimmed"); b.Exclusive != 48*mib {
		t.Error("want all of the snapshot exclusive")
	}
}

func TestLoggedAndReflinkedRelatives(t *testing.T) {
	_, point := loopdisk.MountTemp(t, "xfs")
	l := newLabAt(t, vfs.OS{}, point)
	l.write(source, 0, 2*mib)
	l.clone(source, 2, false)
	l.write(source, labGroup, 2*mib)
	l.clone(source, 3, true)
	l.write(source, labGroup, mib)
	l.clone(source, 4, false)
	l.clone(4, 5, true)
	l.write(4, 3*mib, mib)
	l.verify("mixed")
	for _, n := range []byte{source, 4, 2} { // in the end, only two retired bases share blocks
		if n == 2 {
			l.set(n, 0, 2*mib, 0) // XFS frees an unlinked file only later
		}
		l.remove(n)
		l.verify("removed")
	}
}

func TestCloneThatSharesALog(t *testing.T) {
	_, point := loopdisk.MountTemp(t, "xfs")
	l := newLabAt(t, vfs.OS{}, point)
	l.write(source, 0, 3*mib)
	l.clone(source, 2, true)
	l.write(source, 0, 2*mib)
	l.verify("without a clone")
	l.clone(2, 3, false)
	l.verify("cloned")
	l.write(3, 0, mib)
	l.verify("the clone is written")
	if _, spaces := l.measure(); spaces[id(2)].Pinned != mib || spaces[id(3)].Unshared != mib {
		t.Errorf("the snapshot has %+v, and the clone %+v", spaces[id(2)], spaces[id(3)])
	}
}
