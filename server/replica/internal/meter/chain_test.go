package meter

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	imagestore "github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/internal/usage"
)

// allocatedIn returns the space of the data files, logs and indexes below a directory.
func (l *lab) allocatedIn(path string) (bytes int64) {
	dir := testkit.Must(l.fs.OpenDir(path))
	defer dir.Close()
	for _, e := range testkit.Must(dir.ReadDir()) {
		if e.Dir {
			bytes += l.allocatedIn(path + "/" + e.Name)
		} else if e.Name == "head.img" || strings.ContainsAny(e.Name[:1], "123456789") {
			bytes += testkit.Must(dir.Stat(e.Name)).Allocated
		}
	}
	return bytes
}

func (l *lab) verifyTotal(when string) {
	l.t.Helper()
	var charged int64
	_, spaces := l.measure()
	for _, s := range spaces {
		charged += s.Charged
	}
	if want := l.allocatedIn(l.config.Path); charged != want {
		l.t.Fatalf("%s: %d bytes are charged, but the files take %d", when, charged, want)
	}
}

func TestLoggedSnapshotsAgainstAModel(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10) {
		l, r := newLab(t), rand.New(rand.NewPCG(seed, 0))
		l.write(source, labGroup, 4*stripe)
		l.clone(source, 100, true)
		for step := byte(2); step < 40; step++ {
			n := slices.Sorted(maps.Keys(l.model))[r.IntN(len(l.model))]
			switch choice := r.IntN(12); {
			case choice < 2 && len(l.model) > 3:
				l.remove(n)
			case choice == 2:
				l.moveAway(n)
			case choice == 3:
				l.restart()
			case l.model[source] == nil:
			case choice < 8:
				l.clone(source, step, true)
			case l.moved:
				l.churn(source, 0, r)
			default:
				l.churn(source, r.Int64N(2), r)
			}
			when := fmt.Sprintf("seed %d, step %d", seed, step)
			l.verifyTotal(when) // with journals, and with deleted layers that await their merge
			l.verify(when)
		}
	}
}

func TestIndexesOfManyBatches(t *testing.T) {
	t.Parallel()
	l, r := newLab(t), rand.New(rand.NewPCG(1, 0))
	for n, writes := range []int{2500, 1500, 300, 1500} {
		l.clone(source, byte(2+n), true)
		for range writes {
			l.write(source, r.Int64N(2*labGroup/page)*page, page)
		}
	}
	l.verify("written")
	c, sizes := l.ChainUsage()[0], map[usage.LayerID]int64{}
	for _, layer := range c.Layers {
		sizes[layer.ID] = 0
	}
	for off := int64(0); off < usage.End; {
		off = testkit.Must(c.AddSizes(sizes, off))
	}
	used := map[block.VolumeID]int64{id(source): testkit.Must(l.StatImage(id(source))).Allocated}
	for _, layer := range c.Layers {
		used[layer.Owner] = max(used[layer.Owner], sizes[layer.ID])
	}
	for n, blocks := range l.model {
		if used[id(n)] != int64(len(blocks))*page {
			t.Errorf("image %d has %d blocks, but uses %d bytes", n, len(blocks), used[id(n)])
		}
	}
	l.remove(source)
	l.verify("retired")
}

func TestChainWithoutABase(t *testing.T) {
	t.Parallel()
	l := newLab(t)
	l.remove(source)
	for _, n := range []byte{4, 3, 2} {
		l.allocate(n, testkit.Must(l.CreateSnapshotImage(imagestore.Description{ID: id(n), Size: labSize}, id(source), nil)))
		l.verify("created")
		l.set(n, 0, 4*stripe, 1000)
		l.write(n, labGroup, int64(n)*stripe)
		l.verify("filled")
	}
	testkit.Check(t, l.Quarantine(id(4), "test"))
	l.verifyTotal("a layer has no image")
	testkit.Check(t, l.Purge(id(4)))
	delete(l.model, 4)
	l.verify("purged")
}

func TestWorkDoesNotGrowWithTheSnapshots(t *testing.T) {
	t.Parallel()
	costs := func(snapshots byte) (list []int) {
		l := newLab(t)
		for n := range snapshots {
			l.write(source, 0, 4*page)
			l.clone(source, 2+n, true)
		}
		l.tidy()
		l.measure()
		for _, change := range []func(){
			func() {},
			func() { l.write(source, 0, page) },
			func() { // where no snapshot has an extent
				testkit.Check(t, l.image(source).Allocate(2, []block.GroupIndex{2}))
				l.write(source, 2*labGroup, page)
			},
			func() { l.clone(source, 200, true) },
			func() { l.remove(2) },
			func() { l.remove(6); l.tidy() },
		} {
			l.cost = 0
			change()
			l.measure()
			list = append(list, l.cost)
		}
		return list
	}
	few, many := costs(10), costs(100)
	if t.Log(few, many); few[0] != 0 || !slices.Equal(few, many) {
		t.Error("the work depends on the number of snapshots")
	}
}

// Time stands still in the bubble, so a pass without a budget makes exactly one step.
func TestClosedSnapshotsAfterARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t)
		l.write(source, 0, 4*stripe)
		l.clone(source, 2, true)
		l.clone(source, 3, true)
		l.set(source, 0, 3*stripe, 0)
		l.restart()
		if used, spaces := l.meter.Measure(l, 0); used[id(2)] < 4*stripe || spaces[id(2)] != nil {
			t.Errorf("before the scans: %d bytes, %+v", used[id(2)], spaces[id(2)])
		}
		if used, spaces := l.measure(); used[id(2)] != 4*stripe || !spaces[id(2)].Logged || spaces[id(source)].Logged {
			t.Errorf("after the scans: %d bytes, %+v", used[id(2)], spaces[id(2)])
		}
		if open := l.OpenImages(); len(open) > 0 {
			t.Errorf("the meter has opened %d images", len(open))
		}
	})
}
