package image

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// blocksOf returns one 4 KiB block per letter, filled with it. A dot stands for zeros.
func blocksOf(letters string) (p []byte) {
	for _, c := range bytes.ReplaceAll([]byte(letters), []byte("."), []byte{0}) {
		p = append(p, fill(c, grain)...)
	}
	return p
}

func fillOf(off int64, p []byte) *block.Fill {
	return &block.Fill{Generation: 1, Sequence: 2, Offset: off, Length: int64(len(p)), Data: p}
}

// imageOf creates a synced image without dirty bits that starts with the given blocks.
func imageOf(t *testing.T, d *Disk, id block.VolumeID, letters string) *Image {
	t.Helper()
	i := newImage(t, d, id, 4*extent)
	_, err := i.Fill(fillOf(0, blocksOf(letters)), nil)
	testkit.Check(t, err)
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(2, true))
	return i
}

// fills fills an image's first blocks, and checks its content and how many blocks were written.
func fills(t *testing.T, i *Image, letters string, blocks int64, relatives ...block.VolumeID) {
	t.Helper()
	written, err := i.Fill(fillOf(0, blocksOf(letters)), relatives)
	testkit.Check(t, err)
	if written.Bytes() != blocks*grain {
		t.Errorf("%d blocks were written, want %d", written.Bytes()/grain, blocks)
	}
	hasBlocks(t, i, letters)
}

func hasBlocks(t *testing.T, i *Image, letters string) {
	t.Helper()
	if !bytes.Equal(get(t, i, 0, len(letters)*grain), blocksOf(letters)) {
		t.Fatalf("volume %s does not hold %q", i.handle.Name, letters)
	}
}

func spaceUsed(t *testing.T, d *Disk) int64 {
	t.Helper()
	u, err := d.Usage()
	testkit.Check(t, err)
	return u.Capacity - u.Available
}

func TestFillKeepsPunchesSharesAndWrites(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		d := openDisk(t, labFS(t), func(c *Config) { c.Mode = mode })
		a := imageOf(t, d, volA, "..a.a..")
		imageOf(t, d, volB, "...b...")
		imageOf(t, d, volD, "......n") // not a relative
		i := imageOf(t, d, volC, "kxx....")
		before := spaceUsed(t, d)
		fills(t, i, "k.aba.n", 1, volE, volA, volB)
		if grown := spaceUsed(t, d) - before; grown != -grain {
			t.Errorf("%v: the used space grew by %d bytes, want two blocks freed and one written", mode, grown)
		}
		testkit.Check(t, do(a, put(3, 0, blocksOf("zzzzzzz"))))
		testkit.Check(t, d.Quarantine(volB, "deleted"))
		testkit.Check(t, d.Purge(volB))
		hasBlocks(t, i, "k.aba.n")
	}
}

func TestOfferReturnsWhatTheDiskLacks(t *testing.T) {
	d := openDisk(t, labFS(t))
	imageOf(t, d, volA, "..aa")
	i := imageOf(t, d, volB, "kxxx")
	hash := volume.Summer{Seed: 7}
	var sums []uint64
	for _, c := range "k.an" {
		sums = append(sums, hash.Sum(blocksOf(string(c))))
	}
	f := &block.Fill{Length: 4 * grain}
	_, err := i.Offer(f, 7, sums[1:], nil)
	want(t, err, block.ErrInvalid)
	missing, err := i.Offer(f, 7, sums, []block.VolumeID{volA})
	testkit.Check(t, err)
	hasBlocks(t, i, "k.ax")
	f.Data, f.Skip = blocksOf("???n"), f.Blocks().Without(missing)
	_, err = i.Fill(f, nil)
	testkit.Check(t, err)
	hasBlocks(t, i, "k.an")
}

func TestFillRejectsBadRanges(t *testing.T) {
	i := newImage(t, openDisk(t, labFS(t)), volA, 32*extent)
	for _, f := range []block.Fill{
		{}, {Length: 512}, {Offset: 512, Length: grain}, {Offset: -grain, Length: grain}, {Length: block.MaxFill + grain},
		{Length: grain, Data: []byte{1}}, {Offset: 32 * extent, Length: grain},
	} {
		_, err := i.Fill(&f, nil)
		want(t, err, block.ErrInvalid)
	}
	_, err := i.Fill(&block.Fill{Offset: 16 * extent, Length: grain}, nil)
	want(t, err, block.ErrPrecondition)
	_, err = i.IsHole(16*extent, grain)
	want(t, err, block.ErrCorrupt) // a lost extent must not pass for zeros
}

// Each case strikes between the comparison with the relative and the reflink.
func TestFillDoesNotDependOnARelative(t *testing.T) {
	for name, c := range map[string]struct {
		strike  func(relative *Image) error
		written int64
	}{
		"written":     {func(r *Image) error { return do(r, put(3, grain, blocksOf("z"))) }, 1},
		"migrated":    {func(r *Image) error { return r.Settle(1, nil, []block.GroupIndex{0}) }, 3},
		"quarantined": {func(r *Image) error { return r.disk.Quarantine(volA, "deleted") }, 0},
		"no space":    {func(*Image) error { return block.ErrNoSpace }, 3},
		"no reflink":  {func(*Image) error { return block.ErrUnsupported }, 3},
	} {
		t.Run(name, func(t *testing.T) {
			var relative *Image
			d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
				if op.Kind == "clone" && relative != nil {
					return c.strike(relative)
				}
				return nil
			}))
			relative = imageOf(t, d, volA, "abc")
			fills(t, imageOf(t, d, volB, "x.x"), "abc", c.written, volA)
		})
	}
}

func TestFillRewritesWhatItCannotRead(t *testing.T) {
	broken := false
	d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if broken && op.Kind == "read" && op.Name == datafile.FileName {
			return block.ErrIO
		}
		return nil
	}))
	imageOf(t, d, volA, "ab.")
	i := imageOf(t, d, volB, "axx")
	broken = true
	written, err := i.Fill(fillOf(0, blocksOf("ab.")), []block.VolumeID{volA})
	broken = false
	if err != nil || written.Bytes() != 2*grain {
		t.Fatalf("%d bytes were written: %v", written.Bytes(), err)
	}
	hasBlocks(t, i, "ab.")
}

func TestFillNeedsSpaceOnlyForNewBlocks(t *testing.T) {
	const reserve = 1 << 20
	m := labFS(t)
	m.SetCapacity(16 << 20)
	d := openDisk(t, m, func(c *Config) { c.Reserve = reserve })
	imageOf(t, d, volA, "abcd")
	i := imageOf(t, d, volB, "....")
	m.SetCapacity(spaceUsed(t, d) + reserve + grain)
	fills(t, i, "abcd", 0, volA)
	_, err := i.Fill(fillOf(0, blocksOf("wxyz")), []block.VolumeID{volA})
	want(t, err, block.ErrNoSpace)
	hasBlocks(t, i, "abcd")
	if held := d.device.Space.Held(); held != 0 {
		t.Errorf("%d bytes of credit are still held", held)
	}
}

func TestFillPreservesAPendingClone(t *testing.T) {
	d := openDisk(t, labFS(t))
	imageOf(t, d, volA, "a")
	i := imageOf(t, d, volB, "old")
	testkit.Check(t, i.StartClone(into(i, volC, 1)))
	fills(t, i, "a.n", 1, volA)
	testkit.Check(t, i.FinishClone(t.Context(), volC))
	hasBlocks(t, getImage(t, d, volC), "old")
}

func TestFillDirtyBits(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, 48*extent)
	for _, dirty := range []bool{false, true} {
		_, err := i.Fill(&block.Fill{Length: grain, Dirty: dirty}, nil)
		if behind, _ := dirtyExtentsOf(i, 0); err != nil || (behind != 0) != dirty {
			t.Errorf("with Dirty %v, a fill that changes nothing left the bits %b: %v", dirty, behind, err)
		}
	}
	testkit.Check(t, i.Arrive(1, []block.GroupIndex{1}))
	testkit.Check(t, i.Restore(1, []block.GroupIndex{2}))
	for _, start := range []int64{16 * extent, 32 * extent} {
		before := d.Counters().RecordSyncs
		for off := start; off < start+extent; off += 2 * region {
			_, err := i.Fill(fillOf(off, blocksOf("a")), nil)
			testkit.Check(t, err)
		}
		if n := d.Counters().RecordSyncs - before; n != 1 {
			t.Errorf("copying the extent at %d took %d index syncs, want 1", start, n)
		}
	}
}

func TestWritesToAMigratingExtentShareOneCommit(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, 32*extent)
	testkit.Check(t, i.Arrive(1, []block.GroupIndex{1}))
	before := d.Counters().RecordSyncs
	for off := int64(16 * extent); off < 17*extent; off += 2 * region {
		testkit.Check(t, do(i, put(2, off, blocksOf("a"))))
	}
	if n := d.Counters().RecordSyncs - before; n != 1 {
		t.Errorf("the writes took %d index syncs, want 1", n)
	}
}

// The relative is never synced, and changes just before the reflink.
func TestPowerCutDuringAFill(t *testing.T) {
	const old, content = "kxxxx..k", "k.abnc.k"
	for _, mode := range []Mode{Buffered, Direct} {
		m := labFS(t)
		var relative *Image
		var crashes []vfs.FS
		random := rand.New(rand.NewPCG(1, 1))
		crash := func() { crashes = append(crashes, m.Crash(0), m.Crash(1), m.Crash(random.Uint64())) }
		d := openDisk(t, vfstest.Inject(m, func(op vfstest.Op) error {
			if relative == nil {
				return nil
			}
			if crash(); op.Kind == "clone" {
				return do(relative, put(3, 3*grain, blocksOf("z")))
			}
			return nil
		}), func(c *Config) { c.Mode = mode })
		i, a := imageOf(t, d, volB, old), imageOf(t, d, volA, ".")
		testkit.Check(t, do(a, put(3, 0, blocksOf("..ab.c"))))
		relative = a
		fills(t, i, content, 2, volA)
		testkit.Check(t, i.Sync())
		relative = nil
		for n, fs := range crashes {
			after := getImage(t, openDisk(t, fs), volB)
			behind, unflushed := dirtyExtentsOf(after, 0)
			for k := range len(old) {
				if (behind&unflushed)>>k&1 == 0 && !bytes.Equal(get(t, after, int64(k)*grain, grain), blocksOf(old[k:k+1])) {
					t.Fatalf("%v, crash %d: block %d changed without dirty bits", mode, n, k)
				}
			}
			_, err := after.Fill(fillOf(0, blocksOf(content)), []block.VolumeID{volA})
			testkit.Check(t, err)
			hasBlocks(t, after, content)
		}
		hasBlocks(t, getImage(t, openDisk(t, m.Crash(0)), volB), content)
	}
}
