package image

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// watchedXFS is a disk with the default geometry, whose calls on head.img a test can see.
type watchedXFS struct {
	*Disk
	hook atomic.Pointer[vfstest.Hook]
}

func newWatchedXFS(t *testing.T, mode Mode, mkfsOptions ...string) *watchedXFS {
	t.Helper()
	_, point := loopdisk.MountTemp(t, "xfs", mkfsOptions...)
	w, g := new(watchedXFS), block.Geometry{ExtentSize: 64 << 20}
	_, err := Init(vfs.OS{}, point, labCluster, g)
	testkit.Check(t, err)
	fs := vfstest.Inject(vfs.OS{}, func(op vfstest.Op) error {
		if hook := w.hook.Load(); hook != nil && op.Name == datafile.FileName {
			return (*hook)(op)
		}
		return nil
	})
	w.Disk = openDisk(t, fs, func(c *Config) { c.Path, c.Geometry, c.Mode, c.InstanceFile = point, g, mode, t.TempDir()+"/disk.json" })
	return w
}

func (w *watchedXFS) watch(hook vfstest.Hook) { w.hook.Store(&hook) }

// calls returns the calls of one kind that work makes.
func (w *watchedXFS) calls(kind string, work func()) (list []vfstest.Op) {
	w.watch(func(op vfstest.Op) error {
		if op.Kind == kind {
			list = append(list, op)
		}
		return nil
	})
	defer w.hook.Store(nil)
	work()
	return list
}

// writeFragments fills the start of a direct image in random order, and returns the content.
func writeFragments(t *testing.T, i *Image, count, each int) []byte {
	t.Helper()
	content := vfs.AlignedBuffer(count * each)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	for _, n := range rand.New(rand.NewPCG(1, 1)).Perm(count) {
		testkit.Check(t, do(i, put(1, int64(n*each), content[n*each:][:each])))
	}
	return content
}

func fragmentsIn(t *testing.T, i *Image, off, end int64) int {
	t.Helper()
	n, err := i.source().Data.Raw.Fragments(make([]vfs.Fragment, 4096), off, end)
	testkit.Check(t, err)
	return n
}

func TestFragmentsAreFreedInBoundedSteps(t *testing.T) {
	t.Parallel()
	const size = 8 << 20
	d := newWatchedXFS(t, Direct)
	for name, free := range map[string]func(*Image) error{
		"trim":   func(i *Image) error { return do(i, erase(block.OpTrim, false, 0, size)) },
		"zero":   func(i *Image) error { return do(i, erase(block.OpZero, true, 0, size)) },
		"settle": func(i *Image) error { return i.Settle(1, nil, allGroups(i)) },
	} {
		for _, count := range []int{150, 1500} {
			i, most := newImage(t, d.Disk, block.VolumeID{UUID: block.NewUUID()}, size), 0
			if writeFragments(t, i, count, grain); d.ImageWritten(i.handle.ID) != int64(count)*grain {
				t.Errorf("%d blocks count as %d written bytes", count, d.ImageWritten(i.handle.ID))
			}
			d.watch(func(op vfstest.Op) error {
				if op.Kind == "punch" || op.Kind == "zero" {
					if most = max(most, fragmentsIn(t, i, op.Offset, op.Offset+op.Length)); i.blocksDirtyBits() {
						t.Errorf("%s keeps writers from setting dirty bits", name)
					}
				}
				return nil
			})
			testkit.Check(t, free(i))
			if at, err := i.source().Data.SeekData(0, size); most != stepFragments || at != size {
				t.Errorf("%s of %d blocks: up to %d fragments in a call; data at %d, %v", name, count, most, at, err)
			}
		}
	}
}

func TestTrimOfAnUnfragmentedRangeTakesFewCalls(t *testing.T) {
	t.Parallel()
	d := newWatchedXFS(t, Direct)
	for _, size := range []int64{400 << 20, 4000 << 20} {
		i := newImage(t, d.Disk, block.VolumeID{UUID: block.NewUUID()}, size)
		testkit.Check(t, i.Allocate(1, allGroups(i)))
		testkit.Check(t, do(i, erase(block.OpZero, true, size/2, 3*stepBytes)))
		trim := func() { testkit.Check(t, do(i, erase(block.OpTrim, false, 0, size))) }
		if full, empty := len(d.calls("punch", trim)), len(d.calls("punch", trim)); full != 3 || empty != 1 {
			t.Errorf("%d bytes: %d calls with data and %d without, want 3 and 1", size, full, empty)
		}
	}
}

func TestStatusLooksOnlyAtItsRange(t *testing.T) {
	t.Parallel()
	const asked = 100 * grain
	d := newWatchedXFS(t, Direct)
	for _, count := range []int{150, 1500} {
		i := newImage(t, d.Disk, block.VolumeID{UUID: block.NewUUID()}, 8<<20)
		writeFragments(t, i, count, grain)
		status := func() {
			if got, err := i.Status(nil, 0, asked, 1); !slices.Equal(got, []block.Status{{Length: asked}}) {
				t.Errorf("got %v, %v", got, err)
			}
		}
		maps, seeks := d.calls("map", status), d.calls("seek", status)
		if len(maps) != 2 || len(seeks) != 2 || maps[0].Length != asked {
			t.Errorf("%d blocks: the calls are %v and %v", count, maps, seeks)
		}
	}
}

func TestStatusFindsCachedDataInUnwrittenSpace(t *testing.T) {
	t.Parallel()
	const part = 1 << 20
	i := newImage(t, newWatchedXFS(t, Buffered).Disk, volA, 3*part)
	testkit.Check(t, do(i, erase(block.OpZero, true, 0, 3*part)))
	testkit.Check(t, do(i, put(1, part, fill(1, part))))
	hole := block.Status{Length: part, Hole: true, Zero: true}
	if got, err := i.Status(nil, 0, 3*part, 9); !slices.Equal(got, []block.Status{hole, {Length: part}, hole}) {
		t.Errorf("got %v, %v", got, err)
	}
}

func hasContent(t *testing.T, d *Disk, id block.VolumeID, content []byte) {
	t.Helper()
	if !bytes.Equal(get(t, getImage(t, d, id), 0, len(content)), content) {
		t.Errorf("volume %s has the wrong content", id)
	}
}
