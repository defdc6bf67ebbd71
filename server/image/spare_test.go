package image

import (
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// largeImage returns an allocated image of 16 GiB, with extents of 64 MiB.
func largeImage(t *testing.T, checksums bool) *Image {
	t.Helper()
	return imageOfSize(t, 16<<30, checksums)
}

func imageOfSize(t *testing.T, size int64, checksums bool) *Image {
	t.Helper()
	fs, geometry := vfstest.NewMem(), block.Geometry{ExtentSize: 64 << 20}
	testkit.Check(t, fs.MkdirAll("/disk"))
	testkit.Check(t, fs.MkdirAll("/state"))
	_, err := Init(fs, "/disk", labCluster, geometry)
	testkit.Check(t, err)
	i := newImage(t, openDisk(t, fs, func(c *Config) { c.Geometry = geometry }), volA, size)
	testkit.Check(t, i.Allocate(1, allGroups(i)))
	testkit.Check(t, i.SetChecksums(checksums))
	return i
}

// commitsDuring returns the number of syncs of head.idx that run causes.
func commitsDuring(i *Image, run func()) uint64 {
	before := i.disk.Counters().RecordSyncs
	run()
	return i.disk.Counters().RecordSyncs - before
}

// Without spare bits, nearly every region that is written costs a commit.
func TestScatteredWritesShareCommits(t *testing.T) {
	for _, checksums := range []bool{false, true} {
		t.Run(fmt.Sprint("checksums=", checksums), func(t *testing.T) {
			const seed = 1
			i, rng, data := largeImage(t, checksums), rand.New(rand.NewPCG(seed, 0)), fill(1, grain)
			g, written := i.handle.Index.Geometry, map[block.ExtentIndex]uint64{}
			load := func(writes int) {
				for range writes {
					off := grid.Down(rng.Int64N(i.Size()))
					testkit.Check(t, do(i, put(1, off, data)))
					written[g.Extent(off)] |= g.Regions(g.Extent(off), off, grain)
				}
			}
			for off := int64(0); off < i.Size(); off += g.ExtentSize { // no extent is blank
				testkit.Check(t, do(i, put(1, off, data)))
			}
			testkit.Check(t, errors.Join(i.Sync(), i.ClearDirtyBits(1, true), i.Checkpoint()))
			commits := commitsDuring(i, func() { load(10_000) })
			regions := 0
			for _, m := range i.Behind() {
				if regions += bits.OnesCount64(m.Regions); m.Regions != written[m.Extent] {
					t.Fatalf("seed %d: extent %d reports %x, but %x was written", seed, m.Extent, m.Regions, written[m.Extent])
				}
			}
			t.Logf("seed %d: %d commits for %d regions", seed, commits, regions)
			if commits > uint64(regions/10) {
				t.Errorf("%d commits for %d regions", commits, regions)
			}
			for range 3 {
				testkit.Check(t, i.Checkpoint())
				if n := commitsDuring(i, func() { load(3000) }); n > 10 {
					t.Errorf("%d commits under steady load, after a checkpoint", n)
				}
			}
		})
	}
}

// scatter makes the image mark whole extents until its next checkpoint. It writes the block at off,
// and leaves all extents clean.
func scatter(t *testing.T, i *Image, off int64) {
	t.Helper()
	for range scatterCommits {
		testkit.Check(t, errors.Join(do(i, put(1, off, blocksOf("a"))), i.Sync(), i.ClearDirtyBits(1, true)))
	}
}

// spareLab has written the first region of extents 0 and 1, whose other behind bits are spare.
// Extent 2 is clean, and no longer blank.
func spareLab(t *testing.T, checksums bool) *sumsLab {
	t.Helper()
	l := newSumsLab(t, extent)
	testkit.Check(t, l.SetChecksums(checksums))
	scatter(t, l.Image, 2*extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("a"))))
	testkit.Check(t, do(l.Image, put(1, extent, blocksOf("a"))))
	return l
}

// reports checks the behind bits that an image reports for its first extents.
func reports(t *testing.T, i *Image, want ...uint64) {
	t.Helper()
	got := make([]uint64, len(want))
	for _, m := range i.Behind() {
		if int(m.Extent) < len(got) {
			got[m.Extent] = m.Regions
		}
	}
	if !slices.Equal(got, want) {
		t.Fatalf("behind: %x, want %x", got, want)
	}
}

func TestSpareBitsAfterACrash(t *testing.T) {
	for name, c := range map[string]struct {
		before func(*sumsLab) error
		want   []uint64
	}{
		"at once":        {func(*sumsLab) error { return nil }, []uint64{index.Everywhere, index.Everywhere, 0}},
		"one checkpoint": {(*sumsLab).Checkpoint, []uint64{index.Everywhere, index.Everywhere, 0}},
		"one extent stays in use": {func(l *sumsLab) error {
			return errors.Join(l.Checkpoint(), do(l.Image, put(2, 9*region, blocksOf("b"))), l.Checkpoint())
		}, []uint64{index.Everywhere, 1, 0}},
		"one region stays in use": {func(l *sumsLab) error {
			return errors.Join(l.Checkpoint(), do(l.Image, put(2, 0, blocksOf("b"))), l.Checkpoint())
		}, []uint64{1, 1, 0}},
		"idle while a replica is out": {func(l *sumsLab) error {
			return errors.Join(l.Sync(), l.ClearDirtyBits(1, false))
		}, []uint64{1, 1, 0}},
		"closed": {func(l *sumsLab) error { return l.disk.Close() }, []uint64{1, 1, 0}},
	} {
		for _, checksums := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", checksums=", checksums), func(t *testing.T) {
				l := spareLab(t, checksums)
				reports(t, l.Image, 1, 1, 0)
				testkit.Check(t, c.before(l))
				l.crash(0)
				reports(t, l.Image, c.want...)
			})
		}
	}
}

// docs/operate/integrity.md: a crash puts only the extents written in the last two periods in
// doubt.
func TestScatteredWritesKeepTheBoundOnDoubt(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, l.Checkpoint())
	testkit.Check(t, do(l.Image, put(2, 9*region, blocksOf("b"))))
	testkit.Check(t, l.Checkpoint())
	for e := range int64(3) {
		tamper(t, l.Image, e*extent, []byte{1})
	}
	l.crash(0)
	hasCondition(t, l.Image, 0, block.Suspect)
	hasCondition(t, l.Image, extent, block.Corrupt)
	hasCondition(t, l.Image, 2*extent, block.Corrupt)
}

func TestBlankExtentsAreMarkedWithTheirGroup(t *testing.T) {
	for _, checksums := range []bool{false, true} {
		i := largeImage(t, checksums)
		scatter(t, i, i.Size()-grain)
		commits := commitsDuring(i, func() {
			for e := range int64(2 * block.ExtentsPerGroup) {
				testkit.Check(t, do(i, put(1, e*i.handle.Index.Geometry.ExtentSize, fill(1, grain))))
			}
		})
		if commits != 2 {
			t.Errorf("checksums=%v: %d commits for two groups", checksums, commits)
		}
		testkit.Check(t, i.Seal(2, 1))
		// The next group may be uncommitted, so it must stay blank.
		testkit.Check(t, i.Allocate(2, []block.GroupIndex{2}))
	}
}

// A hole that counted as good would outvote the replicas that have the flushed data.
func TestLostFirstWriteIsInDoubt(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, do(l.Image, put(2, 3*extent, blocksOf("a"))))
	testkit.Check(t, errors.Join(l.Sync(), l.source().Data.Raw.PunchHole(3*extent, grain), l.source().Data.Raw.Datasync()))
	l.crash(0)
	hasCondition(t, l.Image, 3*extent, block.Plausible)
}

// Marking all of an extent for its only write would save no commit, and slow the recovery.
func TestLoneWritesToExtentsWithDataStayExact(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, do(l.Image, put(2, 2*extent, blocksOf("b"))))
	if behind, _ := dirtyExtentsOf(l.Image, 2); behind != 1 {
		t.Errorf("the first write marked %x", behind)
	}
	testkit.Check(t, do(l.Image, put(3, 2*extent+9*region, blocksOf("b"))))
	if behind, _ := dirtyExtentsOf(l.Image, 2); behind != index.Everywhere {
		t.Errorf("the second write marked %x", behind)
	}
}

func TestCloneInheritsNoSpareBits(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, l.StartClone(block.Clone{Volume: volB, Size: l.Size(), Generation: 1, ExtentGroups: allGroups(l.Image)}))
	testkit.Check(t, l.FinishClone(t.Context(), volB))
	reports(t, getImage(t, l.disk, volB), 1, 1, 0)
}

// A disk that was rolled back may differ anywhere, also where its bits were spare.
func TestRestoreLeavesNoSpareBits(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, l.Seal(5, 4))
	testkit.Check(t, l.Restore(5, allGroups(l.Image)))
	age(t, l.Image)
	reports(t, l.Image, index.Everywhere, index.Everywhere, index.Everywhere)
}

// Writers that arrive during a commit of their extent need no other.
func TestRunningCommitCoversLateWriters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hold atomic.Bool
		proceed := make(chan struct{})
		i := newImage(t, openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if hold.Load() && op.Kind == "datasync" {
				<-proceed
			}
			return nil
		})), volA, 2*extent)
		scatter(t, i, extent)
		hold.Store(true)
		commits := commitsDuring(i, func() {
			var writers sync.WaitGroup
			for n := range int64(8) {
				writers.Go(func() {
					if err := do(i, put(1, n*4*region, blocksOf("a"))); err != nil {
						t.Error(err)
					}
				})
				synctest.Wait()
			}
			close(proceed)
			writers.Wait()
		})
		if commits != 1 {
			t.Errorf("%d commits", commits)
		}
	})
}

func TestCommitDoesNotAllocate(t *testing.T) {
	fs, c := realDisk(t)
	i := newImage(t, openDisk(t, fs, func(lab *Config) { *lab = c }), volA, block.ExtentsPerGroup*extent)
	w := put(1, 0, blocksOf("a"))
	write := func() {
		testkit.Check(t, do(i, w))
		w.Offset += extent
	}
	write() // with the first run below, it grows the buffers
	const groups = block.ExtentsPerGroup - 2
	var allocations float64
	commits := commitsDuring(i, func() { allocations = testing.AllocsPerRun(groups, write) })
	if commits != groups+1 || allocations != 0 {
		t.Errorf("%d commits, with %v allocations each", commits, allocations)
	}
}
