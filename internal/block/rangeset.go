package block

import (
	"iter"
	"slices"
)

// End returns the offset after the range's last byte.
func (r Range) End() int64 { return r.Offset + r.Length }

// RangeSet is a set of bytes of a volume. It lists the start and the end of each range, in strictly
// ascending order. No method changes its receiver, so copies may share memory.
type RangeSet []int64

// Valid reports whether the list is a set within a volume of that size.
func (s RangeSet) Valid(size int64) bool {
	previous := int64(-1)
	for _, edge := range s {
		if edge <= previous {
			return false
		}
		previous = edge
	}
	return len(s)%2 == 0 && previous <= size
}

// edgesUpTo counts the edges at or below an offset. The count is odd if the set has that byte.
func (s RangeSet) edgesUpTo(offset int64) int {
	n, _ := slices.BinarySearch(s, offset+1)
	return n
}

// Skip returns the first offset from the given one that the set does not have.
func (s RangeSet) Skip(offset int64) int64 {
	if n := s.edgesUpTo(offset); n%2 == 1 {
		return s[n]
	}
	return offset
}

// Overlaps reports whether the set has any byte of a range.
func (s RangeSet) Overlaps(r Range) bool {
	n := s.edgesUpTo(r.Offset)
	return r.Length > 0 && n < len(s) && (n%2 == 1 || s[n] < r.End())
}

// In yields the parts of the set that lie within a range, in ascending order.
func (s RangeSet) In(r Range) iter.Seq[Range] {
	return func(yield func(Range) bool) {
		for i := s.edgesUpTo(r.Offset) &^ 1; r.Length > 0 && i < len(s) && s[i] < r.End(); i += 2 {
			if start := max(s[i], r.Offset); !yield(Range{start, min(s[i+1], r.End()) - start}) {
				return
			}
		}
	}
}

// All yields the set's ranges in ascending order.
func (s RangeSet) All() iter.Seq[Range] { return s.In(Range{0, MaxVolumeSize}) }

// Bytes returns the size of the set.
func (s RangeSet) Bytes() (sum int64) {
	for r := range s.All() {
		sum += r.Length
	}
	return sum
}

// Set returns the set that has only this range, which must not be empty.
func (r Range) Set() RangeSet { return RangeSet{r.Offset, r.End()} }

// With returns the union of two sets.
func (s RangeSet) With(o RangeSet) RangeSet { return s.overlay(o, true) }

// Without returns the part of the set that another lacks.
func (s RangeSet) Without(o RangeSet) RangeSet { return s.overlay(o, false) }

// Within returns the intersection of two sets.
func (s RangeSet) Within(o RangeSet) (result RangeSet) {
	for r := range s.All() {
		for part := range o.In(r) {
			result = append(result, part.Offset, part.End())
		}
	}
	return result
}

// overlay returns a set that has all ranges of o or none of them, and otherwise equals s.
func (s RangeSet) overlay(o RangeSet, has bool) (result RangeSet) {
	done := 0 // edges of s
	for r := range o.All() {
		before, after := s.edgesUpTo(r.Offset-1), s.edgesUpTo(r.End())
		if result = append(result, s[done:before]...); (before%2 == 1) != has {
			result = append(result, r.Offset)
		}
		if done = after; (after%2 == 1) != has {
			result = append(result, r.End())
		}
	}
	return append(result, s[done:]...)
}

// Piece is a part of a backup that a live restore has fetched.
type Piece struct {
	Range            // the requested range, and any hole that follows
	Data    []byte   // of the requested range; nil if that is a hole
	Written RangeSet // the parts of Data that are neither zero nor damaged
	Damaged RangeSet // the blocks that the backup cannot supply
	Damage  error    // why it cannot supply the first of those
}
