package chain

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sort"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/vfs"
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

// segment is an immutable, sorted part of a layer's index.
type segment struct {
	dir     *directory
	number  Number
	pages   int
	hint    atomic.Int64 // the result of the last search
	damaged atomic.Bool  // a copy of some page
	failing atomic.Bool  // a read has failed with ErrIO
}

// uncached returns the same segment, for a reader that tries damaged pages again.
func (s *segment) uncached() *segment { return &segment{dir: s.dir, number: s.number, pages: s.pages} }

func (s *segment) files() []string { return copiesOf(s.number.String()) }

// readCopy returns the entries in one copy of a page, or none if it is damaged.
func (s *segment) readCopy(name string, position int) (entries, error) {
	p := make([]byte, pageSize)
	failures, err := s.dir.readPage(name, vfs.ReadOnly, p, int64(position)*pageSize)
	if err != nil {
		return nil, err
	}
	if failures > 0 {
		s.noteFailure()
	}
	if g, ok := decodePage(p, position); ok && g.file == s.number && len(g.entries) > 0 {
		return g.entries, nil
	}
	s.damaged.Store(true)
	return nil, nil
}

func (s *segment) noteFailure() {
	s.failing.Store(true)
	s.damaged.Store(true)
}

// gap returns the entry for the range of pages that have no intact copy.
func (s *segment) gap(r Range) entry {
	if s.failing.Load() {
		return entry{Range: r, Kind: unreadable}
	}
	return entry{Range: r, Kind: unknown}
}

// afterFailing returns the position after the last segment that has had a read error, or 0.
func afterFailing(segments []*segment) int {
	n := len(segments)
	for n > 0 && !segments[n-1].failing.Load() {
		n--
	}
	return n
}

// page returns the entries of a page, or none if both copies are damaged.
func (s *segment) page(position int) (list entries, err error) {
	key := pageKey{s, position}
	if list, ok := s.dir.Cache.pages.Get(key); ok {
		return list, nil
	}
	for _, name := range s.files() {
		if list, err = s.readCopy(name, position); err != nil {
			return nil, err
		}
		if list != nil {
			break
		}
	}
	s.dir.Cache.pages.Add(key, list)
	return list, nil
}

// intactFrom returns the first intact page from a position on. Without one, it returns s.pages.
func (s *segment) intactFrom(position int) (int, entries, error) {
	for ; position < s.pages; position++ {
		if list, err := s.page(position); list != nil || err != nil {
			return position, list, err
		}
	}
	return s.pages, nil, nil
}

// search returns the first page that may have an entry beyond off.
func (s *segment) search(off int64) (position int, err error) {
	reaches := func(position int) bool {
		_, list, failure := s.intactFrom(position)
		err = errors.Join(err, failure)
		return list == nil || list[len(list)-1].End > off
	}
	switch position = int(s.hint.Load()); {
	case position > 0 && reaches(position-1):
		position = sort.Search(s.pages, reaches)
	case reaches(position):
	case reaches(position + 1):
		position++
	default:
		position = sort.Search(s.pages, reaches)
	}
	s.hint.Store(int64(position))
	return position, err
}

// scan returns the entries of a range up to end. It stops early once it has limit entries.
func (s *segment) scan(r Range, limit int) (list entries, end int64, err error) {
	position, err := s.search(r.Off)
	if err != nil {
		return nil, 0, err
	}
	for ; position < s.pages && r.Len() > 0; position++ {
		if len(list) >= limit {
			return list, r.Off, nil
		}
		intact, content, err := s.intactFrom(position)
		if err != nil {
			return nil, 0, err
		}
		if content == nil {
			list.add(s.gap(r))
			break
		}
		if intact > position {
			list.addPart(s.gap(r), Range{Off: 0, End: content[0].Off})
		}
		for _, e := range content.overlapping(r) {
			list.addPart(e, r)
		}
		position, r.Off = intact, max(r.Off, content[len(content)-1].End)
	}
	return list, r.End, nil
}

// verify reads both copies of the pages of a range, to find damage.
func (s *segment) verify(r Range) error {
	first, errFirst := s.search(r.Off)
	last, errLast := s.search(r.End)
	err := errors.Join(errFirst, errLast)
	for position := first; err == nil && position <= min(last, s.pages-1); position++ {
		for _, name := range s.files() {
			_, failure := s.readCopy(name, position)
			err = errors.Join(err, failure)
		}
	}
	return err
}

// segmentWriter creates a segment. It creates no file for an empty one.
type segmentWriter struct {
	*segment
	copies  []*handle
	pending entries
}

// add appends entries that lie after all others.
func (w *segmentWriter) add(list entries) error {
	for _, e := range list {
		w.pending.add(e)
	}
	return w.write(len(w.pending) / entriesPerPage * entriesPerPage)
}

// write stores the first pending entries.
func (w *segmentWriter) write(count int) error {
	if count == 0 {
		return nil
	}
	for _, name := range w.files()[len(w.copies):] {
		f, err := w.dir.open(name, vfs.Create|vfs.Exclusive)
		if err != nil {
			return err
		}
		w.copies = append(w.copies, f)
	}
	p, first := make([]byte, pagesFor(count)*pageSize), w.pages
	for list := range slices.Chunk(w.pending[:count], entriesPerPage) {
		page{file: w.number, position: w.pages, entries: list}.encode(p[(w.pages-first)*pageSize:])
		w.pages++
	}
	w.pending = slices.Delete(w.pending, 0, count)
	for _, f := range w.copies {
		if _, err := f.WriteAt(p, int64(first)*pageSize); err != nil {
			return w.dir.Device.WriteFailed(err)
		}
	}
	return nil
}

// finish syncs the files. It removes them if that fails, or if err is not nil.
func (w *segmentWriter) finish(err error) error {
	if err == nil {
		err = w.write(len(w.pending))
	}
	for _, f := range w.copies { // so that both share a commit of the file system's journal
		f.File.StartWriteBack(0, int64(w.pages)*pageSize)
	}
	for _, f := range w.copies {
		if err == nil {
			err = w.dir.Device.Sync(f.Sync)
		}
		f.release()
	}
	if err != nil {
		_ = w.dir.unlink(w.files()) // or the next open finds them
	}
	return err
}
