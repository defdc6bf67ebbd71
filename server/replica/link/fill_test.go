package link

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func (m *memReplica) Fill(f *block.Fill) (written block.BlockSet, err error) {
	m.note("fill %d %d %v", f.Sequence, f.Blocks().Bytes()/block.FillBlock, f.Dirty)
	data := f.Data
	if data == nil {
		data = make([]byte, f.Length)
	}
	return m.selectBlocks(f, func(at int64, p []byte) bool {
		defer copy(p, data[at:])
		return !bytes.HasPrefix(data[at:], p)
	})
}

func (m *memReplica) Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error) {
	m.note("offer %d %v", f.Sequence, f.Dirty)
	return m.selectBlocks(f, func(at int64, p []byte) bool { return le.Uint64(putOffer(p, seed)[8:]) != sums[at/block.FillBlock] })
}

func (m *memReplica) selectBlocks(f *block.Fill, differs func(at int64, p []byte) bool) (s block.BlockSet, err error) {
	m.begin()
	defer m.end()
	if err := errors.Join(m.stale(f.Generation), m.check(f.Offset, f.Length)); err != nil {
		return s, err
	}
	for at := int64(0); at < f.Length; at += block.FillBlock {
		if !f.Skip.Has(at) && differs(at, m.data[f.Offset+at:][:block.FillBlock]) {
			s.Add(at)
		}
	}
	return s, nil
}

func (m *memReplica) IsHole(_ block.Generation, off, length int64) (bool, error) {
	return off == 0, m.check(off, length)
}

func TestFillSendsOnlyMissingBlocks(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	for _, step := range []struct {
		blocks  string // one letter per block; empty for zeros
		written int64
		calls   []string
	}{
		{"aaaa", 4, []string{"offer 9 true", "fill 9 4 true"}},
		{"bbbb", 4, []string{"fill 9 4 true"}}, // the last offer was useless
		{"bbbc", 1, []string{"fill 9 4 true"}},
		{"dbec", 2, []string{"offer 9 true", "fill 9 2 true"}},
		{"dbec", 0, []string{"offer 9 true"}},
		{"", 4, []string{"fill 9 4 true"}},
	} {
		f := block.Fill{Generation: 1, Sequence: 9, Offset: 1 << 20, Length: 4 * block.FillBlock, Dirty: true}
		for _, letter := range []byte(step.blocks) {
			f.Data = append(f.Data, bytes.Repeat([]byte{letter}, block.FillBlock)...)
		}
		written, err := c.Fill(&f)
		testkit.Check(t, err)
		m.mu.Lock()
		if written.Bytes() != step.written*block.FillBlock || !slices.Equal(m.calls, step.calls) || !bytes.HasPrefix(m.data[f.Offset:], f.Data) {
			t.Errorf("%q: %d bytes were written by %q", step.blocks, written.Bytes(), m.calls)
		}
		m.calls = nil
		m.mu.Unlock()
	}
	if _, err := c.Fill(&block.Fill{Generation: 2, Length: block.FillBlock}); !errors.Is(err, block.ErrStale) {
		t.Errorf("another generation: %v", err)
	}
	for _, off := range []int64{0, 4096} {
		if hole, err := c.IsHole(1, off, 4096); err != nil || hole != (off == 0) {
			t.Errorf("a hole at %d: %v, %v", off, hole, err)
		}
	}
}

// FuzzFill decodes a payload that starts with arbitrary bytes, and encodes it again.
func FuzzFill(f *testing.F) {
	f.Add([]byte{}, uint8(0), uint8(0))
	f.Add([]byte{}, uint8(3), uint8(2))
	f.Add(encode([]uint64{5, 0, 0, 0}), uint8(2), uint8(2))
	f.Add(encode([]uint64{0, 0, 0, 1 << 63}), uint8(1), uint8(255))
	f.Fuzz(func(t *testing.T, head []byte, blocks, lastBlock uint8) {
		p := slices.Clone(head)
		for n := range blocks {
			p = append(p, bytes.Repeat([]byte{n + 1}, block.FillBlock)...)
		}
		r := request{op: opFill, length: (int64(lastBlock) + 1) * block.FillBlock, payload: len(p)}
		first, second := r.fill(), r.fill()
		if r.check() != nil || decodeFill(first, p, make([]byte, r.length)) != nil {
			return
		}
		testkit.Check(t, first.Validate())
		testkit.Check(t, decodeFill(second, putFill(first), make([]byte, r.length)))
		if first.Skip != second.Skip || !bytes.Equal(first.Data, second.Data) {
			t.Error("the fill changed in a round trip")
		}
	})
}
