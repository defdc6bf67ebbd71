package backup

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func openReader(t *testing.T, r *Repository, b Backup) *Reader {
	reader := testkit.Must(r.OpenReader(t.Context(), b.ID, NewReadCache()))
	t.Cleanup(reader.Close)
	return reader
}

func (m image) bytes(t *testing.T) []byte {
	all := make([]byte, m.size)
	testkit.Check(t, m.ReadAt(t.Context(), all, 0))
	return all
}

// fetchAll assembles a backup from pieces of a size.
func fetchAll(reader *Reader, size int64) (all []byte, damaged block.RangeSet) {
	all = make([]byte, reader.Size)
	for at := int64(0); at < reader.Size; {
		piece := testkit.Must(reader.Fetch(block.Range{Offset: at, Length: min(size, reader.Size-at)}))
		for r := range piece.Written.All() {
			copy(all[r.Offset:], piece.Data[r.Offset-at:][:r.Length])
		}
		at, damaged = piece.End(), damaged.With(piece.Damaged)
	}
	return all, damaged
}

func TestReaderMatchesTheSnapshot(t *testing.T) {
	t.Parallel()
	t.Log("seed", *firstSeed)
	g, v, random := newRig(t, nil), newVolume((segmentChunks+3)*chunkSize+5120), rand.New(rand.NewPCG(*firstSeed, 0))
	const start = (segmentChunks - 4) * chunkSize
	v.write(segmentBlocks-3*chunkBlocks, 5*chunkBlocks)
	r, patches := g.process(nil), 0
	for range 8 {
		v.edit(random)
		b := v.backUp(t, r)
		reader, want := openReader(t, r, b), v.bytes(t)
		reader.cache.chunks.limit, reader.cache.patches.limit = 2*chunkSize, holeSize // so that the caches evict
		patches += checkBounds(t, r, b)
		for range 50 {
			offset := start + random.Int64N(v.size-start)
			got := bytes.Repeat([]byte{1}, int(min(v.size-offset, 1+random.Int64N(1<<random.IntN(23)))))
			if testkit.Check(t, reader.ReadAt(got, offset)); !bytes.Equal(got, want[offset:][:len(got)]) {
				t.Fatalf("%d bytes at offset %d differ", len(got), offset)
			}
		}
		var holes int64
		for at := int64(512); at < v.size; {
			length, hole, err := reader.Extent(at)
			if testkit.Check(t, err); hole && !isZero(want[at:][:length]) {
				t.Fatalf("the hole of %d bytes at offset %d has data", length, at)
			}
			if at += length; hole {
				holes += length
			}
		}
		if holes < start {
			t.Errorf("the holes have only %d bytes", holes)
		}
		expectError(t, reader.ReadAt(make([]byte, 2), v.size-1), block.ErrInvalid)
		if got, damaged := fetchAll(reader, 3*chunkSize/2); !bytes.Equal(got, want) || damaged != nil {
			t.Fatalf("the pieces differ, or have the damage %v", damaged)
		}
	}
	if patches == 0 {
		t.Error("no backup had a patch")
	}
}

func TestReaderFailsOnlyTheBlocksOfADamagedObject(t *testing.T) {
	g := newRig(t, nil)
	v, b, objects := patchedTwice(g)
	want := v.bytes(t)
	for key, lost := range map[string][]int64{
		objects[1][0]: {1, 3, 600},
		objects[2][0]: {2, 300, 301},
	} {
		g := g.fork()
		flip(g.memory, key)
		reader, got := openReader(t, g.process(nil), b), make([]byte, blockSize)
		for n := range v.size / blockSize {
			if err := reader.ReadAt(got, n*blockSize); slices.Contains(lost, n) {
				expectError(t, err, block.ErrCorrupt, key)
			} else if testkit.Check(t, err); !bytes.Equal(got, want[n*blockSize:][:blockSize]) {
				t.Fatalf("block %d differs", n)
			}
		}
		var lostSet block.RangeSet
		intact := bytes.Clone(want)
		for _, n := range lost {
			lostSet = lostSet.With(block.RangeSet{n * blockSize, (n + 1) * blockSize})
			clear(intact[n*blockSize:][:blockSize])
		}
		if all, damaged := fetchAll(reader, 2*chunkSize); !bytes.Equal(all, intact) || !slices.Equal(damaged, lostSet) {
			t.Errorf("the pieces differ, or have the damage %v", damaged)
		}
		if reader.background.Wait(); g.recorded()[2] != key {
			t.Errorf("the suspect records are %q", g.recorded())
		}
	}
}

func TestReaderNeverInventsZeros(t *testing.T) {
	g, got := newRig(t, nil), make([]byte, blockSize)
	b := g.create(0)
	key, down := g.chunkKey("c"), true
	reader := openReader(t, g.process(func(_, requested string, apply func()) error {
		if requested == key && down {
			return errInjected
		}
		apply()
		return nil
	}), b)
	expectError(t, reader.ReadAt(got, shardSize), errInjected)
	if _, err := reader.Fetch(block.Range{Offset: shardSize, Length: chunkSize}); !errors.Is(err, errInjected) {
		t.Errorf("during the outage, a fetch returns %v", err)
	}
	if down = false; reader.ReadAt(got, shardSize) != nil || textOf(got) != "c" {
		t.Errorf("after the outage, the block has %q", textOf(got))
	}

	other := newRig(t, nil).process(nil)
	incomplete, _ := createHoled(other, true)
	gap, holed := incomplete.Missing[0], openReader(t, other, incomplete)
	expectError(t, holed.ReadAt(got, gap.Offset), block.ErrCorrupt, "had lost")
	if _, hole, err := holed.Extent(gap.Offset); hole || err != nil {
		t.Errorf("a missing range is a hole: %v", err)
	}

	g.deleteAll()
	expectError(t, reader.ReadAt(got, 2*shardSize+chunkSize), block.ErrNotFound, "deleted")
}

func TestReaderDownloadsEachObjectOnce(t *testing.T) {
	g, v := newRig(t, nil), newVolume(40*chunkSize)
	v.write(0, len(v.versions))
	b := v.backUp(t, g.process(nil))
	r, m := g.metered()
	reader, got := openReader(t, r, b), make([]byte, 128<<10)
	opened := m.requests.Load()
	testkit.Check(t, reader.ReadAt(got, 30*chunkSize))
	if reader.background.Wait(); m.requests.Load() != opened+2 {
		t.Errorf("one read took %d requests, want an index and a chunk", m.requests.Load()-opened)
	}
	for at := int64(0); at < 24*chunkSize; at += int64(len(got)) {
		testkit.Check(t, reader.ReadAt(got, at))
	}
	if reader.background.Wait(); m.requests.Load() != opened+1+40 { // the rest was read ahead
		t.Errorf("the reads took %d requests", m.requests.Load()-opened)
	}
}
