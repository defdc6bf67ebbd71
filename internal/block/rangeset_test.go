package block

import (
	"math/rand/v2"
	"slices"
	"testing"
)

// setOf returns the set of the bytes whose bits are set.
func setOf(bits uint32) (s RangeSet) {
	for at := range int64(33) {
		if (uint64(bits)>>at&1 == 1) != (len(s)%2 == 1) {
			s = append(s, at)
		}
	}
	return s
}

func TestRangeSetMatchesABitmap(t *testing.T) {
	const seed = 1
	t.Log("seed", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	for range 2000 {
		a, b := random.Uint32()&random.Uint32(), random.Uint32()|random.Uint32()
		if random.IntN(2) == 0 {
			a, b = b, a
		}
		s, r := setOf(a), Range{random.Int64N(32), random.Int64N(6)}
		within := a & uint32((uint64(1)<<r.Length-1)<<r.Offset)
		var parts RangeSet
		for part := range s.In(r) {
			parts = append(parts, part.Offset, part.End())
		}
		skipped := r.Offset
		for uint64(a)>>skipped&1 == 1 {
			skipped++
		}
		if !slices.Equal(s.With(setOf(b)), setOf(a|b)) || !slices.Equal(s.Without(setOf(b)), setOf(a&^b)) || !slices.Equal(parts, setOf(within)) ||
			!slices.Equal(s.Within(setOf(b)), setOf(a&b)) || s.Overlaps(r) != (within != 0) || s.Skip(r.Offset) != skipped || !s.Valid(32) || !slices.Equal(s, setOf(a)) {
			t.Fatalf("%v, with %v and %v", s, setOf(b), r)
		}
	}
	for _, s := range []RangeSet{{0}, {-1, 1}, {1, 1}, {0, 2, 2, 3}, {0, 33}} {
		if s.Valid(32) {
			t.Errorf("%v is valid", s)
		}
	}
}
