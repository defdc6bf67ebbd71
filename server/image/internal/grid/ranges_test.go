package grid

import (
	"slices"
	"testing"
)

// setOf returns the blocks whose bits are set.
func setOf(mask uint8) (s Ranges) {
	for n := range int64(8) {
		if mask>>n&1 != 0 {
			s.Add(WholeBlocks(n*Grain, Grain))
		}
	}
	return s
}

// The results must be equal as lists, so each must also have joined its adjacent ranges.
func TestSetsBehaveLikeBitmaps(t *testing.T) {
	for pair := range 1 << 16 {
		a, b := uint8(pair), uint8(pair>>8)
		x, y := setOf(a), setOf(b)
		if !slices.Equal(x.Union(y), setOf(a|b)) || !slices.Equal(x.Within(y), setOf(a&b)) || !slices.Equal(x.Without(y), setOf(a&^b)) {
			t.Fatalf("%08b and %08b: union %v, intersection %v, difference %v", a, b, x.Union(y), x.Within(y), x.Without(y))
		}
	}
}

func TestQueriesOfASet(t *testing.T) {
	s := setOf(0b0100_0110)
	if blocks := slices.Collect(s.Blocks); !slices.Equal(blocks, []int64{Grain, 2 * Grain, 6 * Grain}) {
		t.Errorf("the blocks are at %v", blocks)
	}
	if len(s) != 2 || s.Size() != 3*Grain || s.Bounds() != (Range{Grain, 7 * Grain}) {
		t.Errorf("%v has %d bytes within %v", s, s.Size(), s.Bounds())
	}
	for n, want := range []bool{false, true, true, false, false, false, true, false} {
		if s.Has(int64(n)*Grain) != want {
			t.Errorf("block %d is in the set: %t", n, !want)
		}
	}
}

func TestSplitEndsPartsAtMultiples(t *testing.T) {
	for r, want := range map[Range][]Range{
		{5, 5}:   nil,
		{10, 20}: {{10, 20}},
		{9, 31}:  {{9, 10}, {10, 20}, {20, 30}, {30, 31}},
	} {
		if got := slices.Collect(r.Split(10)); !slices.Equal(got, want) {
			t.Errorf("%v: got %v, want %v", r, got, want)
		}
	}
}

func TestAllZerosSeesEveryByte(t *testing.T) {
	p := make([]byte, 9)
	if !AllZeros(nil) || !AllZeros(p) || AllZeros([]byte{1, 1}) {
		t.Fatal("equal bytes are misjudged")
	}
	for n := range p {
		if p[n] = 1; AllZeros(p) {
			t.Errorf("byte %d is ignored", n)
		}
		p[n] = 0
	}
}
