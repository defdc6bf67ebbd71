package chain

import (
	"errors"
	"log/slog"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// The tests of package image run chains with real bases. These cover sizes that they cannot reach.

// healthyDevice has room for everything.
type healthyDevice struct{}

func (healthyDevice) Sync(sync func() error) error { return sync() }
func (healthyDevice) WriteFailed(err error) error  { return err }
func (healthyDevice) ReadFailed(error) error       { return nil }
func (healthyDevice) Room(int64) error             { return nil }
func (healthyDevice) Available() int64             { return math.MaxInt64 }
func (healthyDevice) Free() int64                  { return math.MaxInt64 }
func (healthyDevice) Advanced(time.Time)           {}

func configIn(t *testing.T, hook vfstest.Hook) Config {
	path := t.TempDir()
	return Config{
		OpenDir:    func() (vfs.Dir, error) { return vfstest.Inject(vfs.OS{}, hook).OpenDir(path) },
		ExtentSize: block.DefaultExtentSize, Device: healthyDevice{}, Cache: NewCache(), Log: slog.New(slog.DiscardHandler),
	}
}

func noFaults(vfstest.Op) error { return nil }

// scattered returns a change of random blocks. With NoBase, their records take no data.
func scattered(random *rand.Rand, blocks int, size int64) Change {
	var list []entry
	for range blocks {
		list = append(list, entry{Range: blockAt(random.Int64N(size/BlockSize) * BlockSize)})
	}
	return Change{Ranges: sorted(list).ranges()}
}

func TestIndexAgreesWithAnArray(t *testing.T) {
	const blocks = 5000
	for seed := range uint64(5) {
		random, c := rand.New(rand.NewPCG(seed, 0)), New(configIn(t, noFaults))
		l, expected := c.Append(block.VolumeID{}, nil), make([]entry, blocks)
		for step := range int64(6000) {
			e := entry{Range: blockAt(random.Int64N(blocks-8) * BlockSize), Kind: Stored, slot: step * BlockSize}
			if kind := Kind(random.IntN(10)); kind < Stored {
				e = entry{Range: Range{Off: e.Off, End: e.End + random.Int64N(8)*BlockSize}, Kind: kind}
			}
			l.put(entries{e})
			for e.Range = range e.Split(BlockSize) {
				expected[e.Off/BlockSize] = e
			}
			if random.IntN(200) == 0 {
				testkit.Check(t, l.storeIndex())
			}
			if step%50 > 0 {
				continue
			}
			first := random.Int64N(blocks)
			found, end, err := l.scan(Range{Off: first * BlockSize, End: (first + 1 + random.Int64N(blocks-first)) * BlockSize}, 1+random.IntN(500))
			var list entries
			for _, e := range expected[first : end/BlockSize] {
				list.add(e)
			}
			if err != nil || end <= first*BlockSize || !slices.Equal(found, list.effective()) {
				t.Fatalf("seed %d, step %d: wrong entries from block %d to %d: %v", seed, step, first, end/BlockSize, err)
			}
		}
		c.Close()
	}
}

func TestLongLogKeepsFewSegments(t *testing.T) {
	var written int64
	cfg := configIn(t, func(op vfstest.Op) error {
		if op.Kind == "write" {
			written += op.Length
		}
		return nil
	})
	c, random := New(cfg), rand.New(rand.NewPCG(1, 0))
	l := c.Append(block.VolumeID{}, nil)
	var all Ranges
	for range 20 {
		change := scattered(random, 20_000, 64<<30)
		all = all.Union(change.Ranges)
		testkit.Check(t, errors.Join(c.Save(NoBase{}, change), c.Compact(t.Context()), c.collect()))
	}
	if segments, each := len(l.index.Load().segments), written/int64(len(all)); segments > 6 || each > BlockSize/8 {
		t.Errorf("%d records are in %d segments, and took %d bytes of writes each", len(all), segments, each)
	}
	c.Close()
	c = testkit.Must(Open(cfg))
	defer c.Close()
	if found := testkit.Must(c.Layers()[0].records(Ranges{wholeVolume})); !slices.Equal(found.ranges(), all) {
		t.Fatalf("%d of %d records are left", len(found), len(all))
	}
}

func TestDestroyedPageCostsOnlyItsRange(t *testing.T) {
	c := New(configIn(t, noFaults))
	defer c.Close()
	l, change := c.Append(block.VolumeID{}, nil), scattered(rand.New(rand.NewPCG(1, 0)), 3*entriesPerPage, 1<<40)
	list := entriesOf(change.Ranges, Zeros, 0)
	l.put(list)
	testkit.Check(t, c.Commit(NoBase{}))
	for _, name := range l.index.Load().segments[0].files() {
		f := testkit.Must(c.dir.open(name, 0))
		testkit.Must(f.WriteAt([]byte("damage"), pageSize+100))
		f.release()
	}
	gap := entries{{Range: Range{Off: list[entriesPerPage-1].End, End: list[2*entriesPerPage].Off}, Kind: unknown}}
	if found, _, err := l.scan(wholeIndex, math.MaxInt); err != nil || !slices.Equal(found, gap.over(list)) {
		t.Fatalf("got %d entries: %v", len(found), err)
	}
}

func TestMemoryOfAThousandSnapshotsOfTwoTiB(t *testing.T) {
	const size, limit = 2 << 40, 90 << 20
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	before, random, c := heap(), rand.New(rand.NewPCG(1, 0)), New(configIn(t, noFaults))
	defer c.Close()
	for range 1000 {
		c.Append(block.VolumeID{}, nil).put(entriesOf(scattered(random, 1000, size).Ranges, Zeros, 0))
	}
	testkit.Check(t, c.Save(NoBase{}, scattered(random, 200_000, size)))
	for r := range (Range{Off: 0, End: size}).Split(size / 8) {
		testkit.Must(c.Layers()[0].Holes(NoBase{}, Ranges{c.extentAt(r.Off)}))
	}
	used, files := heap()-before, c.dir.Cache.files.Len()
	if t.Logf("%d MiB and %d open files", used>>20, files); used > limit || files > cachedFiles {
		t.Errorf("the limits are %d MiB and %d files", limit>>20, cachedFiles)
	}
}

// A crash during Delete leaves a layer without its files, whose whole index is unknown.
func TestDestroyedIndexIsGivenUpInBoundedWork(t *testing.T) {
	cfg := configIn(t, noFaults)
	c := New(cfg)
	l := c.Append(block.VolumeID{}, Ranges{{Off: 1 << 30, End: block.MaxVolumeSize}})
	testkit.Check(t, errors.Join(c.Commit(NoBase{}), l.Delete()))
	c.Close()
	c = testkit.Must(Open(cfg))
	defer c.Close()
	if next := testkit.Must(c.Layers()[0].Prune(NoBase{}, 0)); next != block.MaxVolumeSize || len(c.edited) > maxNoted {
		t.Errorf("the step ended at %d, and noted %d extents", next, len(c.edited))
	}
	before := c.version
	if testkit.Check(t, c.Save(NoBase{}, Change{Ranges: Ranges{blockAt(1 << 40)}})); c.version == before {
		t.Error("the base may change before the loss is durable")
	}
}
