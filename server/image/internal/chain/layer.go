package chain

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
)

// Layer is one snapshot. Once it is deleted, its methods return ErrNotFound.
type Layer struct {
	Number Number
	Volume block.VolumeID
	Broken bool // records are missing, so it must not be read

	chain *Chain
	index atomic.Pointer[index]     // replaced with the chain's turn held
	masks atomic.Pointer[maskCache] // replaced after each change of the mask
	saved atomic.Uint64             // the chain's saves after the layer's last batch

	unchecked atomic.Bool // see SetChecked

	// Guarded by the chain's turn.
	log     log
	journal journal
	torn    entries // records of the last batch whose blocks are bad; see Recover
	pinned  int     // the oldest segments, which Compact is using
	active  bool    // it has changed since the last Age
	idle    bool    // it had not changed between the last two

	reread backoff   // of compactions that a read error has stopped; only Compact uses it
	merge  mergePass // once it is deleted; guarded by the chain's turn

	revision     atomic.Uint64
	nextRevision uint64 // for the next checkpoint; guarded by the chain's turn
	appended     bool   // by Append, since the last checkpoint; likewise

	activity activity
}

func (c *Chain) newLayer(number Number, volume block.VolumeID, masked Ranges) *Layer {
	l := &Layer{Number: number, Volume: volume, chain: c, log: log{dir: c.dir, name: number.String() + ".log"}}
	x := new(index)
	if len(masked) > 0 {
		x = x.with(entriesOf(masked, Zeros, maskOffset))
	}
	l.index.Store(x)
	l.masks.Store(new(maskCache))
	return l
}

// put overrides entries in memory. Called with the chain's turn held.
func (l *Layer) put(list entries) {
	if len(list) > 0 {
		l.index.Store(l.index.Load().with(list))
		l.chain.buffered += len(list)
		l.active = true
		if list[len(list)-1].End > maskOffset {
			l.masks.Store(new(maskCache))
		}
		l.activity.entries.Add(int64(len(list)))
		l.reportBad(list)
	}
}

// scan is index.scan for the effective entries. It starts over if segments were replaced meanwhile,
// because their files may be gone.
func (l *Layer) scan(r Range, limit int) (entries, int64, error) {
	for r.Len() > 0 {
		x := l.index.Load()
		if list, end, err := x.scan(r, limit); slices.Equal(x.segments, l.index.Load().segments) {
			return list.effective(), end, err
		}
	}
	return nil, r.End, nil
}

// records returns the layer's own records in a set.
func (l *Layer) records(set Ranges) (entries, error) {
	list, _, err := l.scan(set.Bounds(), math.MaxInt)
	if len(set) > 1 && len(list) > 0 {
		list = list.within(set...)
	}
	return list, err
}

// maxCachedMask is the number of ranges up to which a mask stays in memory.
const maxCachedMask = 64

// maskCache holds a whole mask once it was read, unless it is long or damaged.
type maskCache struct {
	tried atomic.Bool
	whole atomic.Pointer[entries]
}

// maskEntries returns the entries that overlap a range of the mask's part of the index.
func (l *Layer) maskEntries(r Range) (entries, error) {
	cache := l.masks.Load()
	if !cache.tried.Swap(true) {
		list, end, err := l.scan(wholeVolume.Shift(maskOffset), maxCachedMask+1)
		if err == nil && end == wholeIndex.End && len(list) <= maxCachedMask && !slices.ContainsFunc(list, func(e entry) bool { return e.Kind != Zeros }) {
			cache.whole.Store(new(slices.Clone(list)))
		}
	}
	if whole := cache.whole.Load(); whole != nil {
		return whole.overlapping(r), nil
	}
	list, _, err := l.scan(r, math.MaxInt)
	return list, err
}

// member is a layer in one version of a chain's list.
type member struct {
	*Layer
	deleted bool
}

// mask returns the parts of a set that are masked, and those for which damage has made that unknown.
func (m member) mask(set Ranges) (masked, doubtful Ranges, err error) {
	if m.deleted {
		return set, nil, nil
	}
	list, err := m.maskEntries(set.Bounds().Shift(maskOffset))
	for _, e := range list {
		if e.Kind == Zeros {
			masked.Add(e.Shift(-maskOffset))
		} else {
			doubtful.Add(e.Shift(-maskOffset))
		}
	}
	return masked.Within(set), doubtful.Within(set), err
}

// layers is an immutable list of consecutive layers, oldest first.
type layers []member

// target returns the newest layer that is not deleted, or nil.
func (s layers) target() *Layer {
	for _, m := range slices.Backward(s) {
		if !m.deleted {
			return m.Layer
		}
	}
	return nil
}

// contains reports whether the list has a layer, deleted or not.
func (s layers) contains(l *Layer) bool {
	return slices.ContainsFunc(s, func(m member) bool { return m.Layer == l })
}

func (s layers) position(l *Layer) (int, error) {
	at := slices.Index(s, member{Layer: l})
	if at < 0 {
		return 0, fmt.Errorf("snapshot %s: %w: it was deleted", l.Volume, block.ErrNotFound)
	}
	return at, nil
}

// Piece is a range that a snapshot reads from one place. If its Kind is Inherited, that is the base.
type Piece struct {
	entry
	layer *Layer // nil for the base and for a mask
}

// pieces is a list of disjoint pieces.
type pieces []Piece

func (s *pieces) add(l *Layer, list entries) {
	for _, e := range list {
		*s = append(*s, Piece{e, l})
	}
}

func (s pieces) sort() pieces {
	slices.SortFunc(s, func(a, b Piece) int { return cmp.Compare(a.Off, b.Off) })
	return s
}

// at returns the piece of a sorted list that contains a block.
func (s pieces) at(off int64) Piece {
	n, _ := slices.BinarySearchFunc(s, off+1, func(p Piece, end int64) int { return cmp.Compare(p.End, end) })
	return s[n]
}

// where returns the ranges of those pieces of a sorted list that match.
func (s pieces) where(match func(Piece) bool) (set Ranges) {
	for _, p := range s {
		if match(p) {
			set.Add(p.Range)
		}
	}
	return set
}

func inBase(p Piece) bool { return p.Kind == Inherited }

// resolve returns, in order, what a reader finds that looks through the layers, oldest first.
func (s layers) resolve(set Ranges) (found pieces, err error) {
	for n := 0; n < len(s) && len(set) > 0; n++ {
		list, err := s[n].records(set)
		if err != nil {
			return nil, err
		}
		if len(list) > 0 {
			found.add(s[n].Layer, list)
			set = set.Without(list.ranges())
		}
	}
	found.add(nil, entriesOf(set, Inherited, 0))
	return found.sort(), nil
}

// content is resolve for the snapshot of the first layer, whose mask therefore applies.
func (s layers) content(set Ranges) (pieces, error) {
	masked, doubtful, err := s[0].mask(set)
	if err != nil {
		return nil, err
	}
	found, err := s.resolve(set.Without(masked).Without(doubtful))
	found.add(nil, entriesOf(masked, Zeros, 0))
	found.add(nil, entriesOf(doubtful, Lost, 0))
	return found.sort(), err
}

// needs returns the parts of a set that the layers' snapshots read from beyond the last layer. For
// the other parts, it returns the newest records that they read instead.
func (s layers) needs(set Ranges) (needed Ranges, instead pieces, err error) {
	for ; len(s) > 0; s = s[1:] { // no snapshot reads the records of the oldest layers that mask it all
		if masked, _, err := s[0].mask(set); err != nil || !slices.Equal(masked, set) {
			break
		}
	}
	for n := len(s) - 1; n >= 0 && len(set) > 0; n-- {
		list, err := s[n].records(set)
		if err != nil {
			return nil, nil, err
		}
		instead.add(s[n].Layer, list)
		open := set.Without(list.ranges())
		if set, _, err = s[n].mask(open); err != nil {
			return nil, nil, err
		}
		if read := open.Without(set); len(read) > 0 {
			needed = needed.Union(read)
		}
	}
	return needed, instead.sort(), nil
}
