package image

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// lineage is a chain of snapshots with random 4 KiB overwrites between them.
type lineage struct {
	versions [][]uint32 // by snapshot and block: the number of the last write; 0 for a hole
	space    int64      // bytes of all distinct blocks
}

func newLineage(snapshots, blocks, overwrites int) *lineage {
	random := rand.New(rand.NewPCG(1, 2))
	h, now := new(lineage), make([]uint32, blocks)
	for writes := blocks / 2; len(h.versions) < snapshots; writes = overwrites {
		for _, b := range random.Perm(blocks)[:writes] {
			h.space += grain
			now[b] = uint32(h.space / grain)
		}
		h.versions = append(h.versions, slices.Clone(now))
	}
	return h
}

func snapshotID(n int) block.VolumeID {
	return block.VolumeID{UUID: block.UUID{0xf, byte(n >> 8), byte(n)}}
}

func (h *lineage) content(n int) []byte {
	p := make([]byte, len(h.versions[n])*grain)
	for b, version := range h.versions[n] {
		binary.LittleEndian.PutUint32(p[b*grain:], version)
	}
	return p
}

// copyTo fills the snapshots in the given order, and checks their content and the space they take.
func (h *lineage) copyTo(t *testing.T, d *Disk, order []int, concurrent int, step int) {
	t.Helper()
	images := make([]*Image, len(h.versions))
	for n := range images {
		images[n] = newImage(t, d, snapshotID(n), int64(len(h.versions[n]))*grain)
	}
	before := spaceUsed(t, d)
	var copies errgroup.Group
	copies.SetLimit(concurrent)
	for _, n := range order {
		copies.Go(func() error {
			var relatives []block.VolumeID
			for distance := 1; distance < len(images); distance++ {
				relatives = append(relatives, snapshotID(n-distance), snapshotID(n+distance))
			}
			for p, off := h.content(n), 0; off < len(p); off += step {
				if _, err := images[n].Fill(fillOf(int64(off), p[off:off+step]), relatives); err != nil {
					return err
				}
			}
			return images[n].Sync()
		})
	}
	testkit.Check(t, copies.Wait())
	ratio := float64(spaceUsed(t, d)-before) / float64(h.space)
	if t.Logf("the family takes %.3f times its distinct blocks", ratio); ratio > 1.1 {
		t.Fail()
	}
	for n, i := range images {
		if p := h.content(n); !bytes.Equal(get(t, i, 0, len(p)), p) {
			t.Fatalf("snapshot %d is wrong", n)
		}
	}
}

func TestLargeFamilyStaysThinInAnyOrder(t *testing.T) {
	const snapshots = 200
	h := newLineage(snapshots, 256, 2)
	shuffled := rand.New(rand.NewPCG(3, 4)).Perm(snapshots)
	sorted := slices.Sorted(slices.Values(shuffled))
	for name, c := range map[string]struct {
		order      []int
		concurrent int
	}{
		"oldest first":              {sorted, 1},
		"newest, then oldest first": {slices.Concat(sorted[snapshots-1:], sorted[:snapshots-1]), 1},
		"shuffled":                  {shuffled, 1},
		"concurrent":                {shuffled, 32},
	} {
		t.Run(name, func(t *testing.T) {
			if c.concurrent == 1 && testkit.Race {
				t.Skip("one copy at a time gains nothing from the race detector; make test runs it without")
			}
			yielding := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
				if op.Kind == "write" {
					runtime.Gosched()
				}
				return nil
			})
			h.copyTo(t, openDisk(t, yielding), c.order, c.concurrent, extent)
		})
	}
}

func TestFillReadsFewRelatives(t *testing.T) {
	var reads atomic.Int64
	d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if op.Kind == "read" && op.Name == datafile.FileName {
			reads.Add(1)
		}
		return nil
	}))
	var relatives []block.VolumeID
	for n := range 100 {
		relatives = append(relatives, imageOf(t, d, snapshotID(n), "x").ID())
	}
	_, err := imageOf(t, d, volA, ".").Fill(fillOf(0, blocksOf("n")), relatives)
	if err != nil || reads.Load() != 16 {
		t.Fatalf("%d reads, want 16: %v", reads.Load(), err)
	}
}

func TestFillOnXFS(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			m := mount(t, "xfs")
			_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
			testkit.Check(t, err)
			d := m.open(m.config(mode))
			defer d.Close()
			h := newLineage(6, 1024, 200)
			h.copyTo(t, d, []int{5, 1, 3, 0, 4, 2}, 6, block.MaxFill)

			// Replacing shared blocks leaves no copy-on-write reservation behind.
			const replaced = 32
			i, before := getImage(t, d, snapshotID(3)), spaceUsed(t, d)
			for n := range int64(replaced) {
				_, err := i.Fill(fillOf(n*128<<10, blocksOf("n")), nil)
				testkit.Check(t, err)
			}
			testkit.Check(t, i.Sync())
			if grown := spaceUsed(t, d) - before; grown > 2*replaced*grain {
				t.Errorf("%d blocks took the space of %d", replaced, grown/grain)
			}
		})
	}
}
