package meter

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	imagestore "github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const (
	labGroup = block.MinExtentSize * block.ExtentsPerGroup
	labSize  = 3 * labGroup
	source   = 1
	// labSlack allows for the index of a layer. A stripe is far larger.
	labSlack = 10 * page
	stripe   = 32 * page
)

// lab is a production disk with one family, and a model of its blocks. The last extent group is not
// allocated at first.
type lab struct {
	*imagestore.Disk
	t      *testing.T
	fs     vfs.FS
	config imagestore.Config
	meter  *Meter
	model  map[byte]map[int64]int // by image and offset: the write that the block has
	writes int
	moved  bool // the source keeps extents, in which short ranges stay allocated
	cost   int  // layers and entries that the meter has asked for
}

func newLab(t *testing.T) *lab {
	mem := vfstest.NewMem()
	testkit.Check(t, mem.MkdirAll("/disk"))
	return newLabAt(t, mem, "/disk")
}

func newLabAt(t *testing.T, fs vfs.FS, path string) *lab {
	c := imagestore.Config{Path: path, Cluster: block.ClusterID{UUID: block.UUID{1}}, Geometry: block.Geometry{ExtentSize: block.MinExtentSize}}
	testkit.Must(imagestore.Init(fs, path, c.Cluster, c.Geometry))
	l := &lab{t: t, fs: fs, config: c, model: map[byte]map[int64]int{}}
	l.open()
	t.Cleanup(func() { testkit.Check(t, l.Close()) })
	l.allocate(source, testkit.Must(l.CreateImage(imagestore.Description{ID: id(source), Size: labSize})))
	return l
}

func (l *lab) open() {
	l.Disk = testkit.Must(imagestore.Open(l.fs, l.config))
	l.meter = New(l.config.Geometry, func(block.VolumeID) []block.VolumeID { return l.Images() })
}

func (l *lab) restart() {
	testkit.Check(l.t, l.Close())
	l.open()
}

// ChainUsage counts the meter's work.
func (l *lab) ChainUsage() []usage.Chain {
	count := func(f *usage.File) {
		read := f.Map
		f.Map = func(off int64, shared usage.Reflinks) (usage.Batch, error) {
			b, err := read(off, shared)
			l.cost += b.Cost
			return b, err
		}
	}
	list := l.Disk.ChainUsage()
	for n, c := range list {
		for i := range c.Logs {
			count(&c.Logs[i])
		}
		if c.Base != nil {
			count(c.Base)
		}
		list[n].AddSizes = func(sizes map[usage.LayerID]int64, off int64) (int64, error) {
			l.cost += len(c.Layers) - slices.IndexFunc(c.Layers, func(x usage.Layer) bool { _, ok := sizes[x.ID]; return ok })
			return c.AddSizes(sizes, off)
		}
	}
	return list
}

func (l *lab) allocate(n byte, img *imagestore.Image) {
	testkit.Check(l.t, errors.Join(img.Seal(2, 0), img.Allocate(2, []block.GroupIndex{0, 1})))
	l.model[n] = map[int64]int{}
}

func (l *lab) image(n byte) *imagestore.Image {
	img := testkit.Must(l.Image(id(n)))
	if !img.Sealed() {
		testkit.Check(l.t, img.Seal(img.Generation()+1, 0))
	}
	return img
}

func (l *lab) write(n byte, off, length int64) {
	l.writes++
	l.set(n, off, length, l.writes)
}

// set gives a range the content of a write. 0 trims it.
func (l *lab) set(n byte, off, length int64, write int) {
	img := l.image(n)
	w := &block.IO{Generation: img.Generation(), Op: block.OpTrim, Offset: off, Length: length}
	for at := off; at < off+length; at += page {
		if delete(l.model[n], at); write != 0 {
			l.model[n][at] = write
			w.Op, w.Data = block.OpWrite, append(w.Data, slices.Repeat([]byte{byte(write), byte(write >> 8)}, page/2)...)
		}
	}
	testkit.Check(l.t, img.Reserve(w))
	_, failure := img.Execute(block.Transfer{IO: w})
	testkit.Check(l.t, errors.Join(failure, img.Sync()))
}

// churn writes and trims a few stripes, at the start of an extent group.
func (l *lab) churn(n byte, group int64, r *rand.Rand) {
	l.set(n, group*labGroup+r.Int64N(6)*stripe, stripe, 0)
	l.write(n, group*labGroup+r.Int64N(6)*stripe, (1+r.Int64N(3))*stripe)
}

// clone makes a logged snapshot or a reflinked copy.
func (l *lab) clone(from, n byte, logged bool) {
	img := l.image(from)
	c := block.Clone{Volume: id(n), Size: labSize, Generation: 1, ExtentGroups: []block.GroupIndex{0, 1, 2}, Snapshot: logged}
	testkit.Check(l.t, errors.Join(img.StartClone(c), img.Finish(c.Volume)(l.t.Context())))
	l.model[n] = maps.Clone(l.model[from])
}

func (l *lab) remove(n byte) {
	testkit.Check(l.t, errors.Join(l.Quarantine(id(n), "test"), l.Purge(id(n))))
	delete(l.model, n)
}

// moveAway removes the second extent group of an image.
func (l *lab) moveAway(n byte) {
	img := l.image(n)
	testkit.Check(l.t, img.Settle(img.Generation(), nil, []block.GroupIndex{1}))
	l.moved = l.moved || n == source
	maps.DeleteFunc(l.model[n], func(off int64, _ int) bool { return off/labGroup == 1 })
}

// tidy merges deleted layers, and frees journals and replaced segments.
func (l *lab) tidy() {
	for range 4 {
		testkit.Check(l.t, l.Tidy(l.t.Context()))
	}
}

func (l *lab) measure() (map[block.VolumeID]int64, map[block.VolumeID]*Space) {
	for range 2 { // a reflink shows in its clone, then in its log, and then in the figures
		l.meter.Measure(l, time.Hour)
	}
	return l.meter.Measure(l, time.Hour)
}

// verify compares the figures of a tidy disk with a count of every block.
func (l *lab) verify(when string) {
	l.t.Helper()
	l.tidy()
	used, spaces := l.measure()
	check := func(what string, n int, got, want, slack int64) {
		if l.t.Helper(); got < want || got > want+slack {
			l.t.Fatalf("%s: %s %d: %d blocks, want %d", when, what, n, got/page, want/page)
		}
	}
	readers := map[[2]int64]int{}
	var stored, charged [3]int64
	var unfreed int64
	for _, blocks := range l.model {
		for off, write := range blocks {
			key := [2]int64{off, int64(write)}
			if readers[key]++; readers[key] == 1 {
				stored[off/labGroup] += page
			}
		}
	}
	for n, blocks := range l.model {
		var exclusive int64
		for off, write := range blocks {
			if readers[[2]int64{off, int64(write)}] == 1 {
				exclusive += page
			}
		}
		s, slack := spaces[id(n)], labSlack+used[id(n)]/50
		if s == nil || s.Exclusive > s.Charged || s.Charged > used[id(n)] {
			l.t.Fatalf("%s: image %d uses %d bytes: %+v", when, n, used[id(n)], s)
		}
		if i := len(s.ExtentGroups) - 1; n == source && l.moved && i >= 0 && s.ExtentGroups[i].ExtentGroup == 1 {
			unfreed = s.ExtentGroups[i].Charged
			used[id(n)] -= unfreed
		}
		check("used by image", int(n), used[id(n)], int64(len(blocks))*page, slack)
		check("exclusive to image", int(n), s.Exclusive, exclusive, slack)
		for _, r := range s.ExtentGroups {
			charged[r.ExtentGroup] += r.Charged
		}
	}
	charged[1] -= unfreed
	for group, want := range stored {
		check("charged in group", group, charged[group], want, int64(len(l.model))*labSlack+want/50)
	}
}
