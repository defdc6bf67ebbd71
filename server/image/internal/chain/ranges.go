package chain

import (
	"iter"
	"sort"

	"github.com/gabion-storage/gabion/server/block"
)

// BlockSize is the unit of all ranges, in bytes.
const BlockSize = block.ChecksumBlock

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

func (r Range) shift(by int64) Range { return Range{r.Off + by, r.End + by} }

func blockAt(off int64) Range { return Range{off, off + BlockSize} }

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
		for _, o := range other.overlapping(r) {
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
		for _, o := range other.overlapping(r) {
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

func (s Ranges) overlapping(r Range) Ranges {
	s = s[sort.Search(len(s), func(n int) bool { return s[n].End > r.Off }):]
	return s[:sort.Search(len(s), func(n int) bool { return s[n].Off >= r.End })]
}

func (s Ranges) has(off int64) bool { return len(s.overlapping(blockAt(off))) > 0 }

func (s Ranges) bounds() Range {
	if len(s) == 0 {
		return Range{}
	}
	return Range{s[0].Off, s[len(s)-1].End}
}

// Blocks yields the offset of each block.
func (s Ranges) Blocks(yield func(int64) bool) {
	for _, r := range s {
		for off := r.Off; off < r.End; off += BlockSize {
			if !yield(off) {
				return
			}
		}
	}
}
