package core

import (
	"reflect"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A period that lacks some writes must stay until a round of expiry has ended. Otherwise a resync would
// skip those writes.
func TestWriteSetAging(t *testing.T) {
	some, more := map[int64]uint64{1: 1}, map[int64]uint64{2: 1}
	for name, row := range map[string]struct {
		older, newer writeSet
		ages, known  bool
	}{
		"the last round has ended":           {writeSet{}, writeSet{words: more}, true, true},
		"it was interrupted":                 {writeSet{words: some}, writeSet{words: more}, false, true},
		"it was, and its period overflowed":  {writeSet{unknown: true}, writeSet{words: more}, false, false},
		"the newer period has overflowed":    {writeSet{}, writeSet{unknown: true}, true, false},
		"it has, after an interrupted round": {writeSet{words: some}, writeSet{unknown: true}, false, false},
	} {
		w, want := writes{row.older, row.newer}, writes{row.older, row.newer}
		if row.ages {
			want = writes{older: row.newer}
		}
		if w.age(); !reflect.DeepEqual(w, want) || w.known() != row.known {
			t.Errorf("%s: got %+v, known: %t", name, w, w.known())
		}
	}
}

func TestWriteSetOverflow(t *testing.T) {
	const small, large = 1 << 20, 2 * minWords * bytesPerWord
	for name, row := range map[string]struct {
		size, older, newer, last int64 // the volume's bytes; the entries of both periods and of the last write
		replicas                 int
		known                    bool
	}{
		"room is left":               {small, 10, 10, minWords - 20, 2, true},
		"one entry too many":         {small, 10, 10, minWords - 19, 2, false},
		"a large volume has more":    {large, 10, 10, 2*minWords - 20, 2, true},
		"one too many for that":      {large, 10, 10, 2*minWords - 19, 2, false},
		"an earlier write overflows": {small, 10, minWords, 1, 2, false},
		"one replica":                {small, 1, 1, 1, 1, false},
	} {
		var w writes
		var off int64
		for i, words := range []int64{row.older, row.newer, row.last} {
			w.note(wholeRange(off, off+words*wordSize), row.size, row.replicas)
			if off += words * wordSize; i == 0 {
				w.age()
			}
		}
		if w.known() != row.known || !row.known && w.newer.words != nil {
			t.Errorf("%s: known: %t, with %d entries", name, w.known(), len(w.newer.words))
		}
	}
}

// The set has exactly the blocks that the writes of both periods touch.
func TestWriteSetBlocks(t *testing.T) {
	const b, size = block.FillBlock, 2 * block.MaxFill
	var w writes
	want := make([]block.BlockSet, 2)
	for i, r := range []block.Range{
		{Offset: 0, Length: 1}, {Offset: 5*b - 1, Length: 2}, {Offset: 9 * b, Length: b},
		{Offset: wordSize - b, Length: wordSize + 2*b}, {Offset: block.MaxFill + 3*b, Length: 2 * b},
	} {
		if w.note(wholeRange(r.Offset, r.Offset+r.Length), size, 2); i == 1 {
			w.age()
		}
		for at := r.Offset / b * b; at < r.Offset+r.Length; at += b {
			want[at/block.MaxFill].Add(at % block.MaxFill)
		}
	}
	if got := w.writtenBlocks(0, size); !slices.Equal(got, want) {
		t.Errorf("got %x, want %x", got, want)
	}
	if got := w.writtenBlocks(8*b, 3*b); !slices.Equal(got, []block.BlockSet{block.BlocksBetween(b, 2*b)}) {
		t.Errorf("within a word: got %x", got)
	}
	if got := w.writtenBlocks(wordSize, wordSize); got != nil {
		t.Errorf("a range that was wholly written: got %x", got)
	}
	if w.older.unknown = true; w.writtenBlocks(0, size) != nil {
		t.Error("an incomplete set selects blocks")
	}
}

func TestWriteSetRegions(t *testing.T) {
	g := block.Geometry{ExtentSize: 64 << 20}
	var w writes
	w.note(wholeRange(g.ExtentSize+2*g.RegionSize(), g.ExtentSize+3*g.RegionSize()), g.RunSize(), 2)
	w.age()
	w.note(wholeRange(g.ExtentSize-1, g.ExtentSize+1), g.RunSize(), 2)
	want := []block.ExtentMarks{{Extent: 0, Regions: 1 << 63}, {Extent: 1, Regions: 0b101}}
	for n := range block.ExtentIndex(block.ExtentsPerRun) {
		want = append(want, block.ExtentMarks{Extent: block.RunIndex(2).First() + n, Regions: ^uint64(0)})
	}
	if got := w.writtenRegions(g, []block.RunIndex{2}); !slices.Equal(got, want) {
		t.Errorf("got %x", got)
	}
}
