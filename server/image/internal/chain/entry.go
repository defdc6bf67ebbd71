package chain

import (
	"cmp"
	"slices"
	"sort"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Kind says where the content of a range is.
type Kind uint8

// The kinds of entries and pieces.
const (
	Inherited Kind = iota // in a newer layer or the base; as an entry, it removes older ones
	Zeros
	Stored // in a log
	Lost
	unknown    // its page of the index is damaged; it is stored as Lost
	unreadable // like unknown, but after a read error, which may pass
)

// maskOffset is the distance in an index from a block's record to its mask.
const maskOffset = block.MaxVolumeSize

var wholeIndex = Range{Off: 0, End: 2 * maskOffset}

// entry is a record or a part of a mask. A Stored one has one block, and uses the remaining fields.
type entry struct {
	Range
	Kind Kind

	condition     block.Condition
	expects       bool
	sum, expected uint32
	slot          int64 // offset in the log
}

// recordOf returns the record of a block, without its slot.
func recordOf(off int64, content []byte, found block.Inspected) entry {
	switch {
	case found.Condition <= block.Unchecked && grid.AllZeros(content):
		return entry{Range: blockAt(off), Kind: Zeros}
	case found.Condition == block.Unreadable && !found.Expects:
		return entry{Range: blockAt(off), Kind: Lost}
	}
	return entry{Range: blockAt(off), Kind: Stored, condition: found.Condition, sum: found.Sum, expected: found.Expected, expects: found.Expects}
}

// Found describes each block of a record, provided that the log is intact.
func (e entry) Found() block.Inspected {
	if e.Kind >= Lost {
		return block.Inspected{Condition: block.Unreadable}
	}
	return block.Inspected{Condition: e.condition, Sum: e.sum, Expected: e.expected, Expects: e.expects}
}

// entries is a list of disjoint entries in ascending order.
type entries []entry

func entriesOf(set Ranges, kind Kind, offset int64) (list entries) {
	for _, r := range set {
		list.add(entry{Range: r.Shift(offset), Kind: kind})
	}
	return list
}

// sorted orders entries that agree wherever they overlap. It reuses their memory.
func sorted(unordered []entry) entries {
	slices.SortStableFunc(unordered, func(a, b entry) int { return cmp.Compare(a.Off, b.Off) })
	list, end := entries(unordered[:0]), int64(0)
	for _, e := range unordered {
		list.addPart(e, Range{Off: end, End: e.End})
		end = max(end, e.End)
	}
	return list
}

// add appends an entry that lies after all others.
func (s *entries) add(e entry) {
	switch last := len(*s) - 1; {
	case e.Len() <= 0:
	case last >= 0 && e.Kind != Stored && (*s)[last].Kind == e.Kind && (*s)[last].End == e.Off:
		(*s)[last].End = e.End
	default:
		*s = append(*s, e)
	}
}

func (s *entries) addPart(e entry, part Range) {
	e.Range = e.Clip(part)
	s.add(e)
}

func (s entries) overlapping(r Range) entries {
	s = s[sort.Search(len(s), func(n int) bool { return s[n].End > r.Off }):]
	return s[:sort.Search(len(s), func(n int) bool { return s[n].Off >= r.End })]
}

// within returns a copy of the parts that lie in a set.
func (s entries) within(set ...Range) (list entries) {
	for _, r := range set {
		for _, e := range s.overlapping(r) {
			list.addPart(e, r)
		}
	}
	return list
}

// over returns the entries, and the parts of older ones that they do not cover.
func (s entries) over(older entries) entries {
	list, at := make(entries, 0, len(s)+len(older)), int64(0)
	keepOlder := func(end int64) {
		for ; len(older) > 0; older = older[1:] {
			if list.addPart(older[0], Range{Off: at, End: end}); older[0].End > end {
				return
			}
		}
	}
	for _, e := range s {
		keepOlder(e.Off)
		list.add(e)
		at = e.End
	}
	keepOlder(wholeIndex.End)
	return list
}

// effective deletes the entries that only remove older ones.
func (s entries) effective() entries {
	return slices.DeleteFunc(s, func(e entry) bool { return e.Kind == Inherited })
}

func (s entries) ranges() (set Ranges) {
	for _, e := range s {
		set.Add(e.Range)
	}
	return set
}
