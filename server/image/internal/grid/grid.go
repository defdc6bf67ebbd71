// Package grid has the arithmetic of a volume's offsets: 4 KiB blocks, ranges and sets of ranges.
package grid

import (
	"bytes"
	"iter"
	"sort"

	"github.com/gabion-storage/gabion/internal/block"
)

// Grain is the size of a block in bytes: the unit of checksums, of saves and of direct I/O.
const Grain = block.ChecksumBlock

// Down rounds an offset down to the start of a block.
func Down(off int64) int64 { return off / Grain * Grain }

// Up rounds an offset up to the start of a block.
func Up(off int64) int64 { return (off + Grain - 1) / Grain * Grain }

// WholeBlocks returns the blocks that a range touches.
func WholeBlocks(off, length int64) Range { return Range{Down(off), Up(off + length)} }

// AllZeros reports whether p has no other byte than zero.
func AllZeros(p []byte) bool { return len(p) == 0 || p[0] == 0 && bytes.Equal(p[1:], p[:len(p)-1]) }

// Range is the bytes from Off up to End.
type Range struct{ Off, End int64 }

var wholeVolume = Range{0, block.MaxVolumeSize}

// Len returns the length in bytes.
func (r Range) Len() int64 { return r.End - r.Off }

// Clip returns the part that lies within other. It is empty if its length is not positive.
func (r Range) Clip(other Range) Range { return Range{max(r.Off, other.Off), min(r.End, other.End)} }

// Split yields the parts between the multiples of size.
func (r Range) Split(size int64) iter.Seq[Range] {
	return func(yield func(Range) bool) {
		for off := r.Off; off < r.End; {
			end := min(r.End, (off/size+1)*size)
			if !yield(Range{off, end}) {
				return
			}
			off = end
		}
	}
}

// Shift returns the range moved by some bytes.
func (r Range) Shift(by int64) Range { return Range{r.Off + by, r.End + by} }

// Ranges is a set of bytes, as disjoint ranges in ascending order.
type Ranges []Range

// Add appends a range that lies after all others.
func (s *Ranges) Add(r Range) {
	switch last := len(*s) - 1; {
	case r.Len() <= 0:
	case last >= 0 && (*s)[last].End == r.Off:
		(*s)[last].End = r.End
	default:
		*s = append(*s, r)
	}
}

// Without returns the bytes that are not in other.
func (s Ranges) Without(other Ranges) (rest Ranges) {
	for _, r := range s {
		for _, o := range other.Overlapping(r) {
			rest.Add(Range{r.Off, o.Off})
			r.Off = o.End
		}
		rest.Add(r)
	}
	return rest
}

// Within returns the bytes that are also in other.
func (s Ranges) Within(other Ranges) (common Ranges) {
	for _, r := range s {
		for _, o := range other.Overlapping(r) {
			common.Add(o.Clip(r))
		}
	}
	return common
}

// Union returns the bytes that are in either set.
func (s Ranges) Union(other Ranges) Ranges {
	all := Ranges{wholeVolume}
	return all.Without(all.Without(s).Without(other))
}

// Overlapping returns the ranges that have a byte of r, unclipped.
func (s Ranges) Overlapping(r Range) Ranges {
	s = s[sort.Search(len(s), func(n int) bool { return s[n].End > r.Off }):]
	return s[:sort.Search(len(s), func(n int) bool { return s[n].Off >= r.End })]
}

// Has reports whether the set has a byte of the block at off.
func (s Ranges) Has(off int64) bool { return len(s.Overlapping(Range{off, off + Grain})) > 0 }

// Bounds returns the shortest range that covers the set.
func (s Ranges) Bounds() Range {
	if len(s) == 0 {
		return Range{}
	}
	return Range{s[0].Off, s[len(s)-1].End}
}

// Blocks yields the offset of each block.
func (s Ranges) Blocks(yield func(int64) bool) {
	for _, r := range s {
		for off := r.Off; off < r.End; off += Grain {
			if !yield(off) {
				return
			}
		}
	}
}

// Size returns the number of bytes.
func (s Ranges) Size() (size int64) {
	for _, r := range s {
		size += r.Len()
	}
	return size
}

// RangesOf returns the blocks of a set whose first one is at off.
func RangesOf(set block.BlockSet, off int64) (list Ranges) {
	for start, end := range set.Ranges() {
		list.Add(Range{off + start, off + end})
	}
	return list
}
