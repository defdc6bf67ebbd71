package changes

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
)

var (
	geometry = block.Geometry{ExtentSize: 64 << 20}
	groups   = []block.GroupIndex{0, 1}
	whole    = grid.Range{End: 2 * geometry.GroupSize()}
	owner    = Owner{Volume: block.VolumeID{UUID: block.UUID{9}}, Generation: 2, Stamp: 3}
)

func baseline(n byte) block.Baseline {
	return block.Baseline{Snapshot: block.VolumeID{UUID: block.UUID{n}}, Generation: 1}
}

// Cuts, failed attempts, prunes and reopens must keep the changes since each kept baseline exact.
func TestRecordMatchesAModel(t *testing.T) {
	for seed := range uint64(10) {
		random, r := rand.New(rand.NewPCG(seed, 0)), New(geometry)
		want := map[block.Baseline]grid.Ranges{}
		for n := byte(1); n < 20; n++ {
			cut, keep := r.Cut(groups), []block.VolumeID{baseline(n).Snapshot}
			for old := range want {
				if keep = append(keep, old.Snapshot); (old.Snapshot.UUID[0]+n)%4 == 0 {
					keep = keep[:len(keep)-1]
					delete(want, old)
				}
			}
			if r.Prune(keep); random.IntN(4) > 0 {
				inherited := r.Name(cut, baseline(n))
				expectChanges(t, seed, inherited, want)
				want[baseline(n)] = nil
			}
			for range random.IntN(50) {
				// The writes are near the boundary of the groups, and some fill a whole container.
				changed := grid.WholeBlocks(geometry.GroupSize()+(random.Int64N(20000)-10000)*grid.Grain, 1+random.Int64N(grid.Grain<<random.IntN(14)))
				r.Note(changed)
				for b, set := range want {
					want[b] = set.Union(grid.Ranges{changed})
				}
			}
			if random.IntN(3) == 0 {
				r.intervals = decode(testkit.Must(encode(r.copyIntervals(), owner)), owner)
			}
			expectChanges(t, seed, r, want)
		}
	}
}

func expectChanges(t *testing.T, seed uint64, r *Record, want map[block.Baseline]grid.Ranges) {
	t.Helper()
	for b, set := range want {
		if got, known := r.Since(b, whole); !known || !slices.Equal(got, set) {
			t.Fatalf("seed %d, since %v: got %v (known %t), want %v", seed, b, got, known, set)
		}
	}
}

func TestUnknownChanges(t *testing.T) {
	second := grid.WholeBlocks(geometry.GroupSize(), 1)
	for name, c := range map[string]struct {
		change func(*Record)
		since  block.Baseline
	}{
		"another attempt":       {func(*Record) {}, block.Baseline{Snapshot: baseline(1).Snapshot, Generation: 2}},
		"an unfinished attempt": {func(r *Record) { r.Cut(groups) }, block.Baseline{}},
		"a pruned baseline":     {func(r *Record) { r.Cut(groups); r.Prune(nil) }, baseline(1)},
		"a superseded attempt": {func(r *Record) {
			r.Name(r.Cut(groups), block.Baseline{Snapshot: baseline(1).Snapshot, Generation: 2})
			r.Prune([]block.VolumeID{baseline(1).Snapshot})
		}, baseline(1)},
		"a new extent group":        {func(r *Record) { r.Forget(1) }, baseline(1)},
		"the same, before a cut":    {func(r *Record) { r.Forget(1); r.Cut(groups) }, baseline(1)},
		"a group that missed a cut": {func(r *Record) { r.Cut(groups[:1]); r.Cut(groups); r.Prune([]block.VolumeID{baseline(1).Snapshot}) }, baseline(1)},
	} {
		r := New(geometry)
		r.Name(r.Cut(groups), baseline(1))
		c.change(r)
		if changed, known := r.Since(c.since, second); known {
			t.Errorf("%s: the record lists %v", name, changed)
		}
	}
}

func TestNoteAllocatesOnlyToGrow(t *testing.T) {
	r, random := New(geometry), rand.New(rand.NewPCG(1, 0))
	r.Cut(groups)
	if n := testing.AllocsPerRun(10000, func() { r.Note(grid.WholeBlocks(random.Int64N(whole.End-8192), 8192)) }); n > 0 {
		t.Errorf("a write allocates %v times", n)
	}
}

func TestFileServesOneOpen(t *testing.T) {
	later := owner
	later.Stamp++
	for name, c := range map[string]struct {
		before func(*devicetest.Disk, vfs.Dir) *devicetest.Disk
		known  bool
	}{
		"a clean close": {func(d *devicetest.Disk, _ vfs.Dir) *devicetest.Disk { return d }, true},
		"a power cut after an open": {func(d *devicetest.Disk, dir vfs.Dir) *devicetest.Disk {
			testkit.Check(t, New(geometry).Take(dir, owner))
			return d.AfterPowerCut(t)
		}, false},
		"a damaged file": {func(d *devicetest.Disk, dir vfs.Dir) *devicetest.Disk {
			f := testkit.Must(dir.Open(FileName, 0))
			defer f.Close()
			testkit.Must(f.WriteAt([]byte{7}, testkit.Must(f.Stat()).Size-6))
			return d
		}, false},
		"the file of another state": {func(d *devicetest.Disk, dir vfs.Dir) *devicetest.Disk {
			testkit.Check(t, sample().Store(d.Device, "v", later))
			return d
		}, false},
	} {
		d := devicetest.New(t)
		dir := d.ImageDir("v")
		testkit.Check(t, sample().Store(d.Device, "v", owner))
		f := testkit.Must(dir.Open(FileName, 0))
		testkit.Check(t, f.Sync())
		testkit.Check(t, dir.Sync())
		device.CloseAll(f)
		r := New(geometry)
		testkit.Check(t, c.before(d, dir).InDir("v", func(dir vfs.Dir) error { return r.Take(dir, owner) }))
		if _, known := r.Since(baseline(1), whole); known != c.known {
			t.Errorf("%s: the changes are known: %t", name, known)
		}
	}
}

func sample() *Record {
	r := New(geometry)
	r.Name(r.Cut(groups), baseline(1))
	r.Note(grid.WholeBlocks(whole.End-1, 1))
	return r
}

func FuzzDecode(f *testing.F) {
	valid := testkit.Must(encode(sample().copyIntervals(), owner))
	f.Add(valid[:len(valid)-4])
	f.Fuzz(func(_ *testing.T, content []byte) {
		r := New(geometry)
		r.intervals = decode(le.AppendUint32(content, crc32c.Checksum(content)), owner)
		r.Note(grid.WholeBlocks(0, 8192))
		r.Since(baseline(1), whole)
	})
}
