package image

import (
	"fmt"
	"slices"
	"testing"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// digestOf computes the expected result of Digest from the data that a reader sees.
func digestOf(t *testing.T, i *Image, seed uint64, off, length int64) (sums []uint64) {
	t.Helper()
	for end := off + length; off < end; off += block.DigestBlock {
		h := xxhash.NewWithSeed(seed)
		_, err := h.Write(get(t, i, off, int(min(block.DigestBlock, end-off))))
		testkit.Check(t, err)
		sums = append(sums, h.Sum64())
	}
	return sums
}

func TestDigest(t *testing.T) {
	forEachDisk(t, func(t *testing.T, d *Disk) {
		const size = 12*extent + 4096
		i := newImage(t, d, volA, size)
		testkit.Check(t, do(i, put(1, 0, fill(1, 5*extent)))) // more than is read at once
		testkit.Check(t, do(i, put(1, 7*extent+8192, fill(2, 512))))
		testkit.Check(t, do(i, put(1, 8*extent, fill(1, 64<<10))))
		testkit.Check(t, do(i, put(1, 8*extent, fill(0, 64<<10)))) // zeros that take space
		testkit.Check(t, do(i, put(1, size-4096, fill(3, 4096))))
		testkit.Check(t, do(i, erase(block.OpTrim, false, 1<<20-4096, 128<<10)))
		for _, r := range [][2]int64{
			{0, size}, {0, 64 << 10}, {4096, 1 << 20}, {6 * extent, 1 << 20}, {7 * extent, 4096},
			{8 * extent, 128 << 10}, {9*extent + 4096, 72 << 10}, {size - 4096, 4096}, {11 * extent, extent + 4096},
		} {
			for _, seed := range []uint64{0, 1 << 63} {
				got := make([]uint64, (r[1]+block.DigestBlock-1)/block.DigestBlock)
				testkit.Check(t, i.Digest(seed, r[0], r[1], got))
				if want := digestOf(t, i, seed, r[0], r[1]); !slices.Equal(got, want) {
					t.Errorf("%d bytes at %d under %d: %x, want %x", r[1], r[0], seed, got, want)
				}
			}
		}
		for _, r := range []struct{ off, length, sums int64 }{{512, 4096, 1}, {0, 512, 1}, {0, 64 << 10, 2}, {0, 4096, 0}, {0, size + 4096, 50}} {
			want(t, i.Digest(1, r.off, r.length, make([]uint64, r.sums)), block.ErrInvalid)
		}
	})
}

func TestDigestReadsNoHoles(t *testing.T) {
	var read int64
	fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if op.Kind == "read" && op.Name == datafile.FileName {
			read += op.Length
		}
		return nil
	})
	d := openDisk(t, fs)
	i := newImage(t, d, volA, 32*extent)
	testkit.Check(t, do(i, put(1, 3*extent, fill(1, 4096))))
	testkit.Check(t, i.Digest(1, 0, 16*extent, make([]uint64, 64)))
	if read != block.DigestBlock {
		t.Errorf("%d bytes were read for one block with data", read)
	}
	want(t, i.Digest(1, 15*extent, 2*extent, make([]uint64, 8)), block.ErrCorrupt) // extent group 1 is unallocated
}

func TestDigestOfABadRange(t *testing.T) {
	fs, rules := inject(t, labFS(t))
	d := openDisk(t, fs)
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
	testkit.Check(t, rules.Add("read head.img #1 eio"))
	sums := make([]uint64, 4)
	want(t, i.Digest(1, 0, extent, sums), block.ErrIO)
	testkit.Check(t, d.Err())
	testkit.Check(t, i.Digest(1, 0, extent, sums))
}

// Syncing a replica while another is out clears its "unflushed" bits and keeps its "behind" bits.
func TestBehindOutlivesUnflushed(t *testing.T) {
	m := labFS(t)
	i := newImage(t, openDisk(t, m), volA, 40*extent)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{2}))
	for n, off := range []int64{33 * extent, 5*extent + 3*region, 0} {
		testkit.Check(t, do(i, put(n+1, off, fill(1, 512))))
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(3, false))
	want := []block.DirtyExtent{{Extent: 0, Regions: 1}, {Extent: 5, Regions: 1 << 3}, {Extent: 33, Regions: 1}}
	check := func(i *Image, when string) {
		t.Helper()
		if got := i.Behind(); !slices.Equal(got, want) || i.Unflushed(allGroups(i)) {
			t.Fatalf("%s: behind %v, unflushed %v", when, got, i.Unflushed(allGroups(i)))
		}
	}
	check(i, "cleared")
	for seed := range uint64(10) {
		check(getImage(t, openDisk(t, m.Crash(seed)), volA), fmt.Sprint("after power cut ", seed))
	}
	// A write to a region that is only "behind" durably sets "unflushed" before it changes data.
	if done, err := i.cached(put(4, 0, fill(2, 512))); done || err != nil {
		t.Fatalf("written without a mark: %v, %v", done, err)
	}
	testkit.Check(t, do(i, put(4, 0, fill(2, 512))))
	clone := getImage(t, openDisk(t, m.Crash(0)), volA)
	if b, u := dirtyExtentsOf(clone, 0); b != 1 || u != 1 {
		t.Fatalf("marked %x and %x", b, u)
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(4, true))
	want = nil
	check(i, "equal")
	for seed := range uint64(10) {
		check(getImage(t, openDisk(t, m.Crash(seed)), volA), fmt.Sprint("equal, after power cut ", seed))
	}
}

// damagedImage is a volume of 16 written extents, synced and without dirty bits. Extents 2 and 3
// have lost their records, and 12 to 15 were truncated from head.img.
func damagedImage(t *testing.T, m *vfstest.Mem) (lost []block.ExtentIndex) {
	t.Helper()
	d := openDisk(t, m)
	i := newImage(t, d, volA, 16*extent)
	for e := range int64(16) {
		testkit.Check(t, do(i, put(1, e*extent, fill(byte(e+1), 8192))))
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(1, true))
	testkit.Check(t, d.Close())
	for e := range block.ExtentIndex(2) {
		for counter := range uint64(2) {
			scribble(t, m, (&index.Slot{Extent: 2 + e, Counter: 1 + counter}).Offset())
		}
	}
	spoil(t, m, datafile.FileName, func(p []byte) []byte { return p[:750] })
	dir, err := m.OpenDir("/disk/volumes/" + volA.String())
	testkit.Check(t, err)
	f, err := dir.Open(datafile.FileName, 0)
	testkit.Check(t, err)
	testkit.Check(t, f.Sync())
	testkit.Check(t, f.Close())
	return []block.ExtentIndex{2, 3, 12, 13, 14, 15}
}

// H49, H26: Restore recreates lost extents as fully dirty zeros and keeps the others. After a power
// cut at any step, each is either still lost or restored.
func TestRestoreAfterDamage(t *testing.T) {
	m := labFS(t)
	lost := damagedImage(t, m)
	look := func(fs vfs.FS) (missing int) {
		i := getImage(t, openDisk(t, fs), volA)
		gone := i.Lost([]block.GroupIndex{0})
		for e := range block.ExtentIndex(16) {
			behind, unflushed := dirtyExtentsOf(i, e)
			switch {
			case slices.Contains(gone, e) && slices.Contains(lost, e):
				missing++
			case slices.Contains(gone, e):
				t.Fatalf("extent %d is gone, too", e)
			case slices.Contains(lost, e):
				isAll(t, get(t, i, int64(e)*extent, extent), 0)
				if behind != index.Everywhere {
					t.Fatalf("extent %d is zero and marked %x", e, behind)
				}
			default:
				isAll(t, get(t, i, int64(e)*extent, 8192), byte(e+1))
				if behind|unflushed != 0 {
					t.Fatalf("extent %d is as it was and marked %x and %x", e, behind, unflushed)
				}
			}
		}
		return missing
	}
	looking, cuts := true, 0
	i := getImage(t, openDisk(t, vfstest.Inject(m, func(vfstest.Op) error {
		if looking {
			return nil
		}
		looking = true
		for seed := range uint64(5) {
			look(m.Crash(seed))
			cuts++
		}
		looking = false
		return nil
	})), volA)
	if got := i.Lost([]block.GroupIndex{0}); !slices.Equal(got, lost) {
		t.Fatalf("lost %v, want %v", got, lost)
	}
	want(t, i.Allocate(1, []block.GroupIndex{0}), block.ErrPrecondition)
	want(t, i.Restore(2, []block.GroupIndex{0}), block.ErrPrecondition) // not sealed
	looking = false
	testkit.Check(t, i.Restore(1, []block.GroupIndex{0}))
	testkit.Check(t, i.Restore(1, []block.GroupIndex{0}))
	looking = true
	for seed := range uint64(10) {
		if n := look(m.Crash(seed)); n > 0 {
			t.Fatalf("power cut %d after the end: %d extents are lost", seed, n)
		}
	}
	if i.Unflushed(allGroups(i)) {
		t.Error("zeros that were synced count as unflushed")
	}
	testkit.Check(t, do(i, put(2, 2*extent, fill(9, 4096))))
	isAll(t, get(t, i, 2*extent, 4096), 9)
	t.Logf("%d power cuts", cuts)
}

// An extent that lay behind the end of head.img does not come back as zeros
// because the file grows again.
func TestTruncatedExtentsStayLost(t *testing.T) {
	m := labFS(t)
	lost := damagedImage(t, m)
	d := openDisk(t, m)
	i := getImage(t, d, volA)
	testkit.Check(t, i.Grow(40*extent))
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
	for range 2 {
		if got := i.Lost([]block.GroupIndex{0, 1}); !slices.Equal(got, lost) {
			t.Fatalf("lost %v, want %v", got, lost)
		}
		want(t, i.Allocate(1, []block.GroupIndex{0}), block.ErrPrecondition)
		testkit.Check(t, d.Close())
		d = openDisk(t, m)
		i = getImage(t, d, volA)
	}
	testkit.Check(t, i.Restore(1, []block.GroupIndex{0}))
	isAll(t, get(t, i, 12*extent, 4*extent), 0)
}

// H53: every seal reports a rolled-back image until all its regions are dirty. After a power cut at
// any step, it is either still reported or fully dirty.
func TestImageFromThePast(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 40*extent)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
	testkit.Check(t, i.Seal(7, 5)) // admitted in 5, and sealed at 1 only
	testkit.Check(t, d.Close())

	marked := func(i *Image) bool {
		got := i.Behind()
		return len(got) == 2*block.ExtentsPerGroup && !slices.ContainsFunc(got, func(x block.DirtyExtent) bool { return x.Regions != index.Everywhere })
	}
	looking, found := false, map[block.Generation]int{}
	i = getImage(t, openDisk(t, vfstest.Inject(m, func(vfstest.Op) error {
		if looking {
			for seed := range uint64(10) {
				d := openDisk(t, m.Crash(seed))
				i := getImage(t, d, volA)
				testkit.Check(t, i.Seal(8, 5))
				found[i.Content()]++
				if i.Content() != 1 && !marked(i) {
					t.Fatalf("of generation %d, but marked %v", i.Content(), i.Behind())
				}
				testkit.Check(t, d.Close())
			}
		}
		return nil
	})), volA)
	testkit.Check(t, i.Seal(8, 5))
	if i.Content() != 1 || len(i.Behind()) > 0 {
		t.Fatalf("of generation %d, marked %v", i.Content(), i.Behind())
	}
	looking = true
	testkit.Check(t, i.Restore(8, []block.GroupIndex{0, 1}))
	looking = false
	if i.Content() != 8 || !marked(i) || found[1] == 0 || found[8] == 0 {
		t.Fatalf("of generation %d, marked %v; power cuts left %v", i.Content(), i.Behind(), found)
	}
	testkit.Check(t, i.Seal(9, 8))
	if i.Content() != 9 {
		t.Fatalf("restored, and of generation %d", i.Content())
	}
}
