package chain

import (
	"cmp"
	"context"
	"errors"
	"slices"
)

// mergeStep is the number of entries that a merge takes from each segment at a time.
const mergeStep = 16 * entriesPerPage

var errUnreadable = errors.New("the device cannot read a page of the index")

// index is an immutable version of a layer's entries. Later parts override earlier ones.
type index struct {
	segments []*segment
	buffered []entries // each is less than half as long as the one before
}

// with returns the index with further entries.
func (x *index) with(list entries) *index {
	kept := x.buffered
	for len(kept) > 0 && len(kept[len(kept)-1]) <= 2*len(list) {
		list, kept = list.over(kept[len(kept)-1]), kept[:len(kept)-1]
	}
	return &index{segments: x.segments, buffered: append(slices.Clip(kept), list)}
}

// scan returns a copy of the entries of a range up to end. It stops early once one part has yielded
// limit entries.
func (x *index) scan(r Range, limit int) (list entries, end int64, err error) {
	for _, s := range x.segments {
		var newer entries
		if newer, r.End, err = s.scan(r, limit); err != nil {
			return nil, 0, err
		}
		list = newer.over(list.overlapping(r))
	}
	for _, newer := range x.buffered {
		if newer = newer.overlapping(r); len(newer) > limit {
			newer, r.End = newer[:limit], newer[limit].Off
		}
		if len(newer) > 0 {
			list = newer.over(list)
		}
	}
	return list.within(r), r.End, nil
}

func (x *index) bufferedPages() int {
	count := 0
	for _, list := range x.buffered {
		count += len(list)
	}
	return pagesFor(count)
}

// similar returns the position from which segments are worth merging with newer pages, into at
// most limit pages. Each entry is thus rewritten a logarithmic number of times.
func similar(segments []*segment, pages, limit int) int {
	first := len(segments)
	for first > 0 && segments[first-1].pages <= 2*pages && pages+segments[first-1].pages <= limit {
		first--
		pages += segments[first].pages
	}
	return first
}

// merge stores the segments from a position on, and the buffered entries, as at most one segment.
// gaps has the ranges of the pages without an intact copy. It stores them as lost, unless the cause
// is a read error: it then returns errUnreadable.
func (x *index) merge(ctx context.Context, dir *directory, first int) (merged []*segment, gaps entries, err error) {
	part := index{buffered: x.buffered}
	for _, s := range x.segments[first:] {
		part.segments = append(part.segments, s.uncached())
	}
	w := segmentWriter{segment: &segment{dir: dir, number: dir.newNumber()}}
	var refusal error
	for rest := wholeIndex; err == nil && rest.Len() > 0; {
		var list entries
		if list, rest.Off, err = part.scan(rest, mergeStep); first == 0 {
			list = list.effective()
		}
		for _, e := range list {
			if e.Kind >= unknown {
				gaps.add(e)
			}
			if e.Kind == unreadable {
				refusal = errUnreadable
			}
		}
		if err == nil && refusal == nil {
			err = w.add(list)
		}
		if err == nil {
			err = ctx.Err()
		}
	}
	for n, s := range part.segments {
		if s.failing.Load() {
			x.segments[first+n].noteFailure()
		}
	}
	if err = w.finish(cmp.Or(err, refusal)); err != nil || w.pages == 0 {
		return nil, gaps, err
	}
	return []*segment{w.segment}, gaps, nil
}

func filesOf(segments []*segment) (names []string) {
	for _, s := range segments {
		names = append(names, s.files()...)
	}
	return names
}
