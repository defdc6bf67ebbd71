package link

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func (m *memReplica) Fetch(ctx context.Context, q block.Inspection, found []block.Inspected, data []byte) error {
	for i := range data {
		data[i] = byte(1 + i/block.FillBlock)
	}
	return m.Inspect(ctx, q, found)
}

func (m *memReplica) Compare(_ context.Context, q block.Comparison, blocks []block.BlockSet) error {
	m.note("compare %+v %v", q, blocks)
	blocks[len(blocks)-1].Add(0)
	return m.stale(q.Generation)
}

func TestFetchAndCompare(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	_, err := c.Seal(t.Context(), block.Seal{Generation: 2, Size: hello.Size})
	testkit.Check(t, err)

	q := block.Inspection{Generation: 2, Seed: 5, Offset: 8192, Length: 3 * block.FillBlock, Uncached: true, Skip: block.BlockSet{1}}
	found, data := make([]block.Inspected, 3), bytes.Repeat([]byte{9}, 3*block.FillBlock)
	testkit.Check(t, c.Inspect(t.Context(), q, found))
	testkit.Check(t, c.Fetch(t.Context(), q, found, data))
	if got := slices.Compact(data); !slices.Equal(found[1:], someBlocks[1:3]) || !bytes.Equal(got, []byte{9, 0, 3}) {
		t.Errorf("found %+v with the bytes %v", found, got)
	}

	k := block.Comparison{
		Kind: block.AdoptRest, Generation: 2, Sequence: 3, Offset: 1 << 40, Length: block.MaxFill + block.FillBlock,
		Sibling: hello.Volume, Admitted: 4, Stamp: 5, Verified: [3]block.DiskID{2: hello.Disk},
	}
	blocks := []block.BlockSet{{3: 1 << 63}, {}}
	want := []string{fmt.Sprintf("inspect %+v", q), fmt.Sprintf("inspect %+v", q), fmt.Sprintf("compare %+v %v", k, blocks)}
	testkit.Check(t, c.Compare(t.Context(), k, blocks))
	m.mu.Lock()
	defer m.mu.Unlock()
	if !slices.Equal(blocks, []block.BlockSet{{3: 1 << 63}, {1}}) || !slices.Equal(m.calls[1:], want) {
		t.Errorf("got %v; the copy saw %q", blocks, m.calls)
	}
}

func FuzzFetched(f *testing.F) {
	size := len(someBlocks) * block.FillBlock
	f.Add(putFetched(block.BlockSet{7}, someBlocks, make([]byte, size)), uint64(7))
	f.Add(putInspected(someBlocks), uint64(15))
	f.Fuzz(func(t *testing.T, p []byte, set uint64) {
		blocks, found, data := block.BlockSet{set}, make([]block.Inspected, len(someBlocks)), make([]byte, size)
		if decodeFetched(p, blocks, found, data) == nil && !bytes.Equal(putFetched(blocks, found, data), p) {
			t.Error("the blocks changed in a round trip")
		}
	})
}
