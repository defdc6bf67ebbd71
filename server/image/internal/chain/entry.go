package chain

import (
	"cmp"
	"encoding/binary"
	"slices"
	"sort"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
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

// The layout of a page; DESIGN.md has the table.
const (
	pageSize       = 4096
	pageHeader     = 16
	entrySize      = 24
	entriesPerPage = (pageSize - pageHeader) / entrySize
)

var le = binary.LittleEndian

// page is a part of a segment or a journal.
type page struct {
	file     Number // of the segment or journal
	position int
	batch    int // in a journal, the position of the batch's first page
	entries  entries
}

func pagesFor(count int) int { return (count + entriesPerPage - 1) / entriesPerPage }

func (g page) encode(p []byte) {
	clear(p[:pageSize])
	le.PutUint32(p[4:], uint32(g.file))
	le.PutUint32(p[8:], uint32(g.position))
	le.PutUint16(p[12:], uint16(len(g.entries)))
	le.PutUint16(p[14:], uint16(g.batch))
	for n, e := range g.entries {
		e.encode(p[pageHeader+n*entrySize:])
	}
	le.PutUint32(p, crc32c.Checksum(p[4:pageSize]))
}

// decodePage returns false unless p starts with an intact page of that position.
func decodePage(p []byte, position int) (g page, ok bool) {
	count := int(le.Uint16(p[12:]))
	if le.Uint32(p) != crc32c.Checksum(p[4:pageSize]) || int(le.Uint32(p[8:])) != position || count > entriesPerPage {
		return page{}, false
	}
	g = page{file: Number(le.Uint32(p[4:])), position: position, batch: int(le.Uint16(p[14:])), entries: make(entries, count)}
	for n := range g.entries {
		e, ok := decodeEntry(p[pageHeader+n*entrySize:])
		if !ok || n > 0 && e.Off < g.entries[n-1].End {
			return page{}, false
		}
		g.entries[n] = e
	}
	return g, true
}

func (e entry) encode(p []byte) {
	le.PutUint64(p, uint64(e.Off/BlockSize))
	p[5], p[6] = byte(min(e.Kind, Lost)), byte(e.condition)
	if e.expects {
		p[7] = 1
	}
	if e.Kind == Stored {
		le.PutUint64(p[8:], uint64(e.slot))
	} else {
		le.PutUint64(p[8:], uint64(e.Len()))
	}
	le.PutUint32(p[16:], e.sum)
	le.PutUint32(p[20:], e.expected)
}

func decodeEntry(p []byte) (e entry, ok bool) {
	off, value := int64(le.Uint64(p)&(1<<40-1))*BlockSize, int64(le.Uint64(p[8:]))
	e = entry{
		Range: Range{Off: off, End: off + value}, Kind: Kind(p[5]), condition: block.Condition(p[6]),
		expects: p[7] == 1, sum: le.Uint32(p[16:]), expected: le.Uint32(p[20:]),
	}
	if e.Kind == Stored {
		e.Range, e.slot = blockAt(off), value
	}
	return e, validOffset(value) && e.Len() > 0 && e.End <= wholeIndex.End && e.Kind <= Lost && e.condition <= block.Unreadable
}

// validOffset accepts whole blocks, up to a limit below which sums cannot overflow.
func validOffset(n int64) bool { return n >= 0 && n < 1<<60 && n%BlockSize == 0 }
