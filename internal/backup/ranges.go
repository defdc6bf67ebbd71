package backup

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
)

// maxRanges bounds the memory for scattered damage, and the size of a record that lists it.
const maxRanges = 10_000

// Range is a part of a volume, in bytes.
type Range struct {
	Offset int64 `json:"offset"`
	Length int64 `json:"length"`
}

func (r Range) end() int64 { return r.Offset + r.Length }

// Ranges are ascending, and do not touch each other.
type Ranges []Range

// Add inserts ranges in any order. Beyond maxRanges, the last range grows to cover the later ones,
// so the list may then include good data but still omits nothing.
func (list *Ranges) Add(more ...Range) {
	for _, r := range more {
		l := *list
		first, _ := slices.BinarySearchFunc(l, r.Offset, func(x Range, at int64) int { return cmp.Compare(x.end(), at) })
		next := first
		for ; next < len(l) && l[next].Offset <= r.end(); next++ {
			r = span(r, l[next])
		}
		if l = slices.Replace(l, first, next, r); len(l) > maxRanges {
			l = append(l[:maxRanges-1], span(l[maxRanges-1], l[maxRanges]))
		}
		*list = l
	}
}

func span(a, b Range) Range {
	start := min(a.Offset, b.Offset)
	return Range{start, max(a.end(), b.end()) - start}
}

func (list Ranges) overlaps(r Range) bool {
	return slices.ContainsFunc(list, func(l Range) bool { return l.Offset < r.end() && r.Offset < l.end() })
}

func (list Ranges) bytes() (sum int64) {
	for _, r := range list {
		sum += r.Length
	}
	return sum
}

// valid reports whether Add could have made the list, for a volume of that size.
func (list Ranges) valid(size int64) bool {
	end := int64(-1)
	for _, r := range list {
		if r.Offset <= end || r.Length <= 0 || r.Length > size-r.Offset {
			return false
		}
		end = r.end()
	}
	return len(list) <= maxRanges
}

// String sums up a list that is not empty, such as "4KiB at offset 8192".
func (list Ranges) String() string {
	sum := list.bytes()
	if len(list) == 1 {
		return fmt.Sprintf("%s at offset %d", block.FormatSize(sum), list[0].Offset)
	}
	return fmt.Sprintf("%s in %d ranges", block.FormatSize(sum), len(list))
}

// LostError is the result of a read that includes blocks which no replica has. The read has filled
// the rest of its buffer, and has zeroed those blocks.
type LostError struct{ Lost Ranges }

func (e *LostError) Error() string {
	return fmt.Sprintf("%v: no replica can read %v; overwrite the lost blocks, or save the rest with "+
		"--allow-incomplete of `gabion backup create` or `gabion volume export`", block.ErrIO, e.Lost)
}

func (e *LostError) Unwrap() error { return block.ErrIO }

// LostIn returns the ranges of a LostError, and nil for any other error.
func LostIn(err error) Ranges {
	if e, ok := errors.AsType[*LostError](err); ok {
		return e.Lost
	}
	return nil
}

// Losses collects the lost blocks of concurrent reads.
type Losses struct {
	mu   sync.Mutex
	Lost Ranges // may be read while no call of Accept runs
}

// Accept records a LostError and returns nil. It returns any other error.
func (l *Losses) Accept(err error) error {
	lost := LostIn(err)
	if lost == nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Lost.Add(lost...)
	return nil
}

// IncompleteError is the result of an operation that was allowed to skip damage, and has done all
// its other work. It is an error so that no caller takes the result for a whole one by default.
type IncompleteError struct{ Missing Ranges }

func (e *IncompleteError) Error() string {
	return fmt.Sprintf("%v: the result lacks %v", block.ErrCorrupt, e.Missing)
}

func (e *IncompleteError) Unwrap() error { return block.ErrCorrupt }

// Err returns the IncompleteError of a result that lacks these ranges, or nil if there are none.
func (list Ranges) Err() error {
	if len(list) == 0 {
		return nil
	}
	return &IncompleteError{list}
}

// MissingIn returns the ranges of an IncompleteError, and nil for any other error.
func MissingIn(err error) Ranges {
	if e, ok := errors.AsType[*IncompleteError](err); ok {
		return e.Missing
	}
	return nil
}
