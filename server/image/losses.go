package image

import (
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// losses is the extents that a base has lost while snapshots needed them; see "Lost extents" in
// SNAPSHOTS.md.
type losses struct {
	mu      sync.Mutex
	extents []block.ExtentIndex // sorted
	unaware []*chain.Layer      // the snapshots that have not marked them yet
}

// noteLosses records those of the extents that the image lacks and its snapshots need.
func (i *Image) noteLosses(extents []block.ExtentIndex) {
	lost := slices.DeleteFunc(slices.Clone(extents), func(e block.ExtentIndex) bool {
		r := i.index.rangeOf(e)
		return i.index.holds(e) || !i.mustSave(r.Off, r.Len())
	})
	if len(lost) == 0 {
		return
	}
	h := i.history()
	s, layers := &h.losses, h.chain.Layers()
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.unaware) > 0 {
		lost = append(lost, s.extents...)
	}
	slices.Sort(lost)
	s.extents, s.unaware = slices.Compact(lost), layers
}

// await reports whether any of the layers has yet to mark the extents.
func (s *losses) await(layers []*chain.Layer) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unaware = slices.DeleteFunc(s.unaware, func(l *chain.Layer) bool { return !slices.Contains(layers, l) })
	return len(s.unaware) > 0
}

// take returns the extents that a layer must mark, once.
func (s *losses) take(l *chain.Layer) []block.ExtentIndex {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := slices.Index(s.unaware, l)
	if at < 0 {
		return nil
	}
	s.unaware = slices.Delete(s.unaware, at, at+1)
	return slices.Clone(s.extents)
}

// markLosses makes a snapshot's new primary compare the extents that its base has lost. Called with
// index.turn held.
func (i *Image) markLosses() error {
	if i.logged == nil {
		return nil
	}
	return i.index.markAllBehind(i.logged.history.losses.take(i.logged.layer))
}
