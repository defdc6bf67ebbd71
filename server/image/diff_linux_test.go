package image

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

const diffSize = 17*extent + 3*grain // two extent groups, and a short last extent

// changes returns the Change of each block of i.
func changes(t *testing.T, base, i *Image) []block.Change {
	t.Helper()
	m, err := block.NewChangeMap(0, i.Size())
	testkit.Check(t, err)
	testkit.Check(t, i.Diff(t.Context(), base, m))
	all := make([]block.Change, i.Size()/grain)
	for r := range m.Ranges() {
		for off := r.Offset; off < r.Offset+r.Length; off += grain {
			all[off/grain] = r.Change
		}
	}
	return all
}

// snapshotOf clones an image. The test may write to the clone.
func snapshotOf(t *testing.T, i *Image) *Image {
	t.Helper()
	id := block.VolumeID{UUID: block.NewUUID()}
	testkit.Check(t, i.StartClone(into(i, id, 1)))
	testkit.Check(t, i.FinishClone(t.Context(), id))
	clone := getImage(t, i.disk, id)
	testkit.Check(t, clone.SetChecksums(i.snapshot() == nil && i.source().Sums.On()))
	return clone
}

func aligned(p []byte) []byte { return append(vfs.AlignedBuffer(len(p))[:0], p...) }

func TestDiffOnXFS(t *testing.T) {
	m := mount(t, "xfs")
	_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
	testkit.Check(t, err)
	seed := number(t, "SEED", uint64(time.Now().UnixNano()))
	t.Logf("repeat with: SEED=%d go test ./server/image -run TestDiffOnXFS", seed)
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			d := m.open(m.config(mode))
			defer d.Close()
			t.Run("is exact", func(t *testing.T) { diffIsExact(t, d) })
			t.Run("assumes damaged blocks", func(t *testing.T) { diffAssumesDamage(t, d) })
			t.Run("never misses", func(t *testing.T) {
				for n := range number(t, "SEEDS", 2) {
					diffNeverMisses(t, d, rand.New(rand.NewPCG(seed, n)), n%2 == 0)
				}
			})
		})
	}
}

func diffIsExact(t *testing.T, d *Disk) {
	const same, zero, data = block.Unchanged, block.ChangedToZero, block.Changed
	i := summedImage(t, d, block.VolumeID{UUID: block.NewUUID()}, diffSize)
	testkit.Check(t, do(i, put(1, 0, aligned(fill(1, 8*grain)))))
	testkit.Check(t, do(i, erase(block.OpZero, true, extent, extent))) // allocated, but unwritten
	base := snapshotOf(t, i)
	testkit.Check(t, do(i, put(2, grain+512, aligned(fill(2, 512)))))
	testkit.Check(t, do(i, put(3, 2*grain, aligned(fill(1, grain))))) // the same content and checksum
	testkit.Check(t, do(i, erase(block.OpTrim, false, 4*grain, 4*grain)))
	testkit.Check(t, do(i, put(4, 9*grain, aligned(fill(4, grain)))))
	expected := make([]block.Change, diffSize/grain)
	copy(expected, []block.Change{same, data, data, same, zero, zero, zero, zero, same, data})
	verify := func(now *Image) {
		if got := changes(t, base, now); !slices.Equal(got, expected) {
			t.Errorf("got %v, want %v and then no change", got, expected[:10])
		}
	}
	verify(i) // it has unsynced writes, as a snapshot has after a repair
	verify(snapshotOf(t, i))
}

func diffAssumesDamage(t *testing.T, d *Disk) {
	i := summedImage(t, d, block.VolumeID{UUID: block.NewUUID()}, diffSize)
	testkit.Check(t, do(i, put(1, 0, aligned(fill(1, 4*grain)))))
	base, now := snapshotOf(t, i), snapshotOf(t, i)
	testkit.Check(t, verdict(now, block.CondemnBlind, 0, 0))
	testkit.Check(t, now.source().Data.Raw.PunchHole(grain, grain)) // data has turned into a hole
	testkit.Check(t, do(now, put(2, 2*grain, aligned(fill(2, grain)))))
	testkit.Check(t, now.source().Data.Raw.CloneRange(base.source().Data.Raw, 2*grain, 2*grain, grain)) // and that write is lost
	testkit.Check(t, now.Settle(1, nil, []block.GroupIndex{1}))
	for n, c := range changes(t, base, now) {
		if damaged := n < 3 || n >= 16*extent/grain; damaged != (c == block.AssumeChanged) {
			t.Fatalf("block %d has the change %d", n, c)
		}
	}
}

// diffNeverMisses changes, clones, refills and deletes random members of a family, and compares
// random pairs with their content.
func diffNeverMisses(t *testing.T, d *Disk, rng *rand.Rand, checksums bool) {
	const size = 2 * extent
	first := summedImage(t, d, block.VolumeID{UUID: block.NewUUID()}, size)
	testkit.Check(t, first.SetChecksums(checksums))
	family := []*Image{first}
	for seq := 1; seq <= 150; seq++ {
		n := rng.IntN(len(family))
		i, other := family[n], family[rng.IntN(len(family))]
		off := rng.Int64N(size/512) * 512
		length := min(size-off, 512<<rng.IntN(9))
		switch choice := rng.IntN(20); {
		case choice < 8:
			testkit.Check(t, do(i, put(seq, off, aligned(fill(byte(rng.IntN(4)), int(length))))))
		case choice < 11:
			testkit.Check(t, do(i, erase([]block.Op{block.OpTrim, block.OpZero, block.OpZero}[choice-8], choice == 10, off, length)))
		case choice < 13 && len(family) < 5:
			family = append(family, snapshotOf(t, i))
		case choice == 13 && len(family) > 2: // its blocks become free for reuse
			testkit.Check(t, d.Quarantine(i.handle.ID, "deleted"))
			testkit.Check(t, d.Purge(i.handle.ID))
			family = slices.Delete(family, n, n+1)
		case choice == 14 && i != other:
			_, err := i.Fill(fillOf(grid.Down(off), aligned(get(t, other, grid.Down(off), int(grid.Up(off+length)-grid.Down(off))))), []block.VolumeID{other.handle.ID})
			testkit.Check(t, err)
		case choice == 15:
			verifyChanges(t, nil, i)
		default:
			verifyChanges(t, other, i)
		}
	}
}

func verifyChanges(t *testing.T, base, i *Image) {
	t.Helper()
	found := changes(t, base, i)
	old, now, zeros := make([]byte, i.Size()), get(t, i, 0, int(i.Size())), make([]byte, grain)
	if base != nil {
		old = get(t, base, 0, len(old))
	}
	for n, c := range found {
		switch content := now[n*grain:][:grain]; {
		case c == block.Unchanged && !bytes.Equal(content, old[n*grain:][:grain]):
			t.Fatalf("block %d differs, but is reported as unchanged", n)
		case c == block.ChangedToZero && !bytes.Equal(content, zeros):
			t.Fatalf("block %d has data, but is reported as zero", n)
		}
	}
}

// reusedBlock reports the addresses of a base whose block is freed and taken by another file.
type reusedBlock struct {
	vfs.File
	addresses []vfs.Address // for successive calls; the last one stays
}

func (f *reusedBlock) Addresses(dst []vfs.Address, _ int64) error {
	if dst[0] = f.addresses[0]; len(f.addresses) > 1 {
		f.addresses = f.addresses[1:]
	}
	return nil
}

func TestDiffNoticesAReusedBlock(t *testing.T) {
	d := openDisk(t, labFS(t))
	base, i := newImage(t, d, volA, grain), newImage(t, d, volB, grain)
	m, err := block.NewChangeMap(0, grain)
	testkit.Check(t, err)
	want(t, i.Diff(t.Context(), base, m), block.ErrUnsupported) // the memory file system has no extent map
	base.source().Data.Raw = &reusedBlock{base.source().Data.Raw, []vfs.Address{grain, vfs.AddressPrivate}}
	i.source().Data.Raw = &reusedBlock{i.source().Data.Raw, []vfs.Address{grain}}
	if got := changes(t, base, i); got[0] != block.AssumeChanged {
		t.Errorf("the block has the change %d", got[0])
	}
}

func TestMarkBehindListsDirtyRegions(t *testing.T) {
	i := newImage(t, openDisk(t, labFS(t)), volA, diffSize)
	testkit.Check(t, do(i, put(1, 5*region, fill(1, grain))))
	m, err := block.NewChangeMap(0, diffSize)
	testkit.Check(t, err)
	i.MarkBehind(m)
	expected := []block.ChangedRange{
		{Offset: 5 * region, Length: region, Change: block.AssumeChanged},
		{Offset: 16 * extent, Length: diffSize - 16*extent, Change: block.AssumeChanged}, // absent
	}
	if got := slices.Collect(m.Ranges()); !slices.Equal(got, expected) {
		t.Errorf("got %v, want %v", got, expected)
	}
}
