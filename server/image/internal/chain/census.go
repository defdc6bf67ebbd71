package chain

import (
	"cmp"
	"errors"
	"slices"
	"sort"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// censusStep is the number of entries that one step of a count takes from each part of an index.
const censusStep = 2 * entriesPerPage

// activity tells a census what has changed in a layer. The counters rise after the change.
type activity struct {
	entries atomic.Int64
	edits   atomic.Uint64
	span    atomic.Pointer[span]
}

// span is the extents that were not wholly masked after some number of edits.
type span struct {
	edits   uint64
	extents Ranges
}

// countEdit notes an edit of the base if l is nil, or one of a layer that has had an effect.
func (c *Chain) countEdit(l *Layer, changesBefore uint64) {
	if l == nil {
		c.baseEdits.Add(1)
	} else if c.changes.Load() != changesBefore {
		l.activity.edits.Add(1)
	}
}

// Census finds out which snapshots read the stored blocks. If a change of the chain makes an answer
// wrong, the next Census has other Layers or BaseEdits.
type Census struct {
	Layers    []usage.Layer // including the deleted ones; each is owned by its snapshot
	BaseEdits uint64

	chain *Chain
	list  layers
	reach []Ranges // for each layer, the union of its span and the older ones
}

// Census reads only the masks that have changed since the previous call.
func (c *Chain) Census() (*Census, error) {
	s := &Census{BaseEdits: c.baseEdits.Load(), chain: c, list: c.current()}
	var reach, previous Ranges
	for _, m := range s.list {
		own, err := m.span()
		if err != nil {
			return nil, err
		}
		s.Layers = append(s.Layers, usage.Layer{Entries: m.activity.entries.Load(), Shape: usage.Shape{
			ID: usage.LayerID(m.Number), Account: usage.Account{Owner: m.Volume}, Deleted: m.deleted,
			Edits: own.edits, Span: own.extents.Size(), Below: reach.Size(),
		}})
		if !slices.Equal(own.extents, previous) {
			reach, previous = reach.Union(own.extents), own.extents
		}
		s.reach = append(s.reach, reach)
	}
	return s, nil
}

func (m member) span() (*span, error) {
	edits := m.activity.edits.Load()
	if known := m.activity.span.Load(); known != nil && known.edits == edits && !m.deleted {
		return known, nil
	}
	s := &span{edits: edits}
	for rest := wholeVolume; rest.Len() > 0; {
		release := m.chain.share()
		visible, end, err := m.visible(rest)
		if release(); err != nil {
			return nil, err
		}
		for _, r := range visible {
			s.extents.Add(Range{Off: max(s.extents.Bounds().End, m.chain.extentAt(r.Off).Off), End: m.chain.extentAt(r.End - 1).End})
		}
		rest.Off = max(end, s.extents.Bounds().End)
	}
	m.activity.span.Store(s)
	return s, nil
}

// visible returns the parts of a range up to end that are not masked.
func (m member) visible(r Range) (set Ranges, end int64, err error) {
	if m.deleted {
		return nil, r.End, nil
	}
	list, end, err := m.scan(r.Shift(maskOffset), censusStep)
	for _, part := range (Ranges{{Off: r.Off + maskOffset, End: end}}).Without(list.rangesOf(Zeros)) {
		set.Add(part.Shift(-maskOffset))
	}
	return set, end - maskOffset, err
}

// excerpt is a layer's index in a range that ends at end. Only its records may reach further.
type excerpt struct {
	records         entries
	stored, visible Ranges
	end             int64
	cost            int
}

// excerpt reads a bounded part of the index, from the start of a range.
func (m member) excerpt(r Range) (excerpt, error) {
	list, end, err := m.scan(r, censusStep)
	if err != nil {
		return excerpt{}, err
	}
	visible, end, err := m.visible(Range{Off: r.Off, End: end})
	return excerpt{list, list.rangesOf(Stored), visible, end, 1 + len(list) + len(visible)}, err
}

func (s entries) rangesOf(kind Kind) (set Ranges) {
	for _, e := range s {
		if e.Kind == kind {
			set.Add(e.Range)
		}
	}
	return set
}

// Claims says who reads the blocks of a log or of the base, up to End.
type Claims struct {
	List        []Claim // in ascending order
	End         int64
	Depth, Cost int // as in usage.Batch
}

// Claim is a range with one newest reader.
type Claim struct {
	Range
	// Reader is the position of a layer, or the number of layers for the source. Blocks that nothing
	// reads have the position of their file.
	Reader int
	Sole   bool // it has exactly one reader
}

// Allocated is Layer.Allocated for a position.
func (s *Census) Allocated(at int) (int64, error) { return s.list[at].Allocated() }

// LogClaims describes the next blocks in the log at a position, and says which of them are shared.
func (s *Census) LogClaims(at int, off int64, shared usage.Reflinks) (Claims, []vfs.Extent, error) {
	defer s.chain.share()()
	x, err := s.list[at].excerpt(Range{Off: off, End: wholeVolume.End})
	if err != nil {
		return Claims{}, nil, err
	}
	found, err := s.claims(at, x)
	return found, x.records.extents(shared.Extents), err
}

// BaseClaims describes the first blocks of the base's data before end. live is what the source reads.
func (s *Census) BaseClaims(data, live Ranges, end int64) (Claims, error) {
	defer s.chain.share()()
	return s.claims(len(s.list), excerpt{stored: data, visible: live, end: end})
}

// claims follows the stored blocks at a position through the older layers, until each is hidden or
// has two readers.
func (s *Census) claims(at int, file excerpt) (Claims, error) {
	found := Claims{End: file.end, Depth: 1, Cost: file.cost}
	open, claimed := file.stored, file.stored.Within(file.visible)
	newest := map[int]Ranges{at: claimed}
	var shared Ranges
	for n := at - 1; n >= 0; n-- {
		if open = open.Within(s.reach[n]).Within(Ranges{{Off: 0, End: found.End}}); len(open) == 0 {
			break
		}
		x, err := s.list[n].excerpt(open.Bounds())
		if err != nil {
			return Claims{}, err
		}
		if x.end < open.Bounds().End {
			found.End = x.end
		}
		found.Depth, found.Cost = min(at+1, len(s.list))-n, found.Cost+x.cost
		open = open.Without(x.records.ranges())
		read := open.Within(x.visible)
		newest[n], shared = read.Without(claimed), shared.Union(read.Within(claimed))
		claimed, open = claimed.Union(read), open.Without(shared)
	}
	found.add(file.stored.Without(claimed), at, false)
	for reader, set := range newest {
		found.add(set.Within(shared), reader, false)
		found.add(set.Without(shared), reader, true)
	}
	slices.SortFunc(found.List, func(a, b Claim) int { return cmp.Compare(a.Off, b.Off) })
	return found, nil
}

func (c *Claims) add(set Ranges, reader int, sole bool) {
	for _, r := range set.Within(Ranges{{Off: 0, End: c.End}}) {
		c.List = append(c.List, Claim{r, reader, sole})
	}
}

// AddSizes adds the data in a range, up to end, to the sizes of those snapshots that the map has. It
// reads no older index. data is the base's, and must have been found before the call: a block that has
// changed since then has a record.
func (c *Chain) AddSizes(sizes map[usage.LayerID]int64, data Ranges, r Range) (end int64, err error) {
	defer c.share()()
	wanted := func(m member) bool {
		_, ok := sizes[usage.LayerID(m.Number)]
		return ok
	}
	list := c.current()
	for len(list) > 0 && !wanted(list[0]) {
		list = list[1:]
	}
	excerpts := make([]excerpt, len(list))
	for n, m := range list {
		if excerpts[n], err = m.excerpt(r); err != nil {
			return 0, err
		}
		r.End = excerpts[n].end
	}
	for n, x := range slices.Backward(excerpts) {
		if data = data.Without(x.records.ranges()).Union(x.stored).Within(Ranges{r}); wanted(list[n]) {
			sizes[usage.LayerID(list[n].Number)] += data.Within(x.visible).Size()
		}
	}
	return r.End, nil
}

// Reflinks finds the shared parts of the log at a position. It reads no index and takes no lock.
func (s *Census) Reflinks(at int) (found usage.Reflinks, err error) {
	err = s.chain.dir.in(func(dir vfs.Dir) error {
		f, err := dir.Open(s.list[at].log.name, vfs.ReadOnly)
		if err != nil {
			return err
		}
		defer f.Close()
		found, err = findReflinks(f)
		return err
	})
	if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported) {
		err = nil
	}
	return found, err
}

func findReflinks(f vfs.File) (found usage.Reflinks, err error) {
	extents := make([]vfs.Extent, censusStep)
	for n, off := len(extents), int64(0); err == nil && n == len(extents); found.Cost += n {
		n, err = f.Extents(extents, off)
		for _, e := range extents[:n] {
			if off = e.Offset + e.Length; e.Shared {
				found.Extents, found.Bytes = append(found.Extents, e), found.Bytes+e.Length
			}
		}
	}
	return found, err
}

// extents returns the volume's ranges of the Stored records, given the shared parts of their log.
func (s entries) extents(shared []vfs.Extent) (list []vfs.Extent) {
	for _, e := range s {
		if e.Kind == Stored {
			n := sort.Search(len(shared), func(n int) bool { return shared[n].Offset+shared[n].Length > e.slot })
			list = append(list, vfs.Extent{Offset: e.Off, Length: e.Len(), Shared: n < len(shared) && shared[n].Offset <= e.slot})
		}
	}
	return list
}
