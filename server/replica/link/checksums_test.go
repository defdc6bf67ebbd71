package link

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

var (
	someBlocks = []block.Inspected{
		{Hash: 1 << 63, Sum: 1 << 31},
		{},
		{Condition: block.Corrupt, Hash: 2, Sum: 3, Expected: 4, Expects: true},
		{Condition: block.Unreadable},
	}
	someStale = []block.DirtyExtent{{Extent: 9, Regions: 1<<63 | 1}}
)

func (m *memReplica) Inspect(_ context.Context, q block.Inspection, found []block.Inspected) error {
	m.note("inspect %+v", q)
	copy(found, someBlocks)
	return m.stale(q.Generation)
}

func (m *memReplica) Resolve(_ context.Context, g block.Generation, verdicts []block.Verdict) error {
	m.note("resolve %v", verdicts)
	return m.stale(g)
}

func (m *memReplica) Stale(_ context.Context, g block.Generation) ([]block.DirtyExtent, error) {
	return someStale, m.stale(g)
}

func TestChecksumCalls(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	seal := block.Seal{Generation: 2, Size: hello.Size, Checksums: true}
	if s, err := c.Seal(t.Context(), seal); err != nil || !s.Suspect || !s.Unflushed || len(s.Unsettled) != 2 {
		t.Errorf("%+v, %v", s, err)
	}
	q := block.Inspection{Generation: 2, Seed: 1<<64 - 1, Offset: 8192, Length: block.MaxFill, Uncached: true}
	found := slices.Repeat([]block.Inspected{{Sum: 5}}, maxBlocks)
	testkit.Check(t, c.Inspect(t.Context(), q, found))
	if !slices.Equal(found, append(slices.Clone(someBlocks), make([]block.Inspected, maxBlocks-len(someBlocks))...)) {
		t.Errorf("found %+v", found[:8])
	}
	var verdicts []block.Verdict
	for n := range maxBlocks {
		verdicts = append(verdicts, block.Verdict{Kind: block.VerdictKind(n % 4), Offset: 1<<40 + int64(n)*4096, Sum: ^uint32(n)})
	}
	testkit.Check(t, c.Resolve(t.Context(), 2, verdicts))
	if stale, err := c.Stale(t.Context(), 2); err != nil || !slices.Equal(stale, someStale) {
		t.Errorf("stale: %x, %v", stale, err)
	}
	m.mu.Lock()
	saw := slices.Clone(m.calls)
	m.mu.Unlock()
	if !slices.Equal(saw, []string{fmt.Sprintf("seal %+v", seal), fmt.Sprintf("inspect %+v", q), fmt.Sprintf("resolve %v", verdicts)}) {
		t.Errorf("the copy saw %.200q", saw)
	}

	q.Generation = 1
	_, err := c.Stale(t.Context(), 1)
	for _, err := range []error{err, c.Inspect(t.Context(), q, found), c.Resolve(t.Context(), 1, verdicts)} {
		if !errors.Is(err, block.ErrStale) {
			t.Errorf("by a replaced primary: %v", err)
		}
	}
	slices.Reverse(verdicts)
	q.Offset = 512
	for _, err := range []error{c.Inspect(t.Context(), q, found), c.Inspect(t.Context(), q, nil), c.Resolve(t.Context(), 2, verdicts)} {
		if !errors.Is(err, block.ErrInvalid) {
			t.Errorf("an invalid request: %v", err)
		}
	}
	testkit.Check(t, c.Sync(t.Context(), 2))
}

func FuzzChecksumPayloads(f *testing.F) {
	f.Add(putInspected(someBlocks), uint8(3))
	f.Add(putInspected(someBlocks), uint8(0))
	f.Add(encode([]block.Verdict{{Kind: block.Condemn, Offset: 4096, Sum: 7}, {Kind: block.Save, Offset: 8192}}), uint8(0))
	f.Fuzz(func(t *testing.T, p []byte, lastBlock uint8) {
		first, second := make([]block.Inspected, int(lastBlock)+1), make([]block.Inspected, int(lastBlock)+1)
		if decodeInspected(p, first) == nil {
			testkit.Check(t, decodeInspected(putInspected(first), second))
			if !slices.Equal(first, second) {
				t.Error("the blocks changed in a round trip")
			}
		}
		if r := (request{op: opResolve, payload: len(p)}); r.check() == nil && !bytes.Equal(encode(listOf[block.Verdict](p)), p) {
			t.Error("the verdicts changed in a round trip")
		}
	})
}
