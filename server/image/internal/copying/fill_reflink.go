package copying

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// The number of relatives that one fill reads, however large the family is; see CLONES.md.
const (
	nearRelatives   = 8 // the first in the caller's order
	provenRelatives = 4 // the distant ones that most recently had blocks which the near ones lacked
	randomRelatives = 4 // other distant ones, to discover such relatives
)

// sharing coordinates the fills of related volumes on one disk.
type sharing struct {
	searches atomic.Uint64 // counts the fills that went beyond the near relatives

	mu     sync.Mutex
	claims []*claim // in order of arrival
}

// claim is a range that a fill has locked or is waiting for.
type claim struct {
	volume   block.VolumeID
	off, end int64
	released chan struct{}
}

// lock waits for the earlier fills of relatives that overlap a range. Without it, two relatives
// could each miss a block in the other, and both write it.
func (s *sharing) lock(volume block.VolumeID, relatives []block.VolumeID, off, length int64) (unlock func()) {
	own := &claim{volume: volume, off: off, end: off + length, released: make(chan struct{})}
	s.mu.Lock()
	earlier := slices.Clone(s.claims)
	s.claims = append(s.claims, own)
	s.mu.Unlock()
	for _, c := range earlier {
		if c.off < own.end && own.off < c.end && slices.Contains(relatives, c.volume) {
			<-c.released
		}
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.claims = slices.DeleteFunc(s.claims, func(c *claim) bool { return c == own })
		close(own.released)
	}
}

// relative is a related volume that has an image on this disk.
type relative struct {
	id     block.VolumeID
	entry  *volume.Entry
	proven uint64       // the entry's when the fill began
	chains *chainSearch // shared by the relatives of one fill
}

// relativesHere returns those of the volumes that are on this disk, in the same order.
func (s *Shared) relativesHere(images volume.Catalog, ids []block.VolumeID) (here []relative) {
	chains := &chainSearch{histories: s.Histories, volumes: ids}
	for _, id := range ids {
		if e := images.Existing(id); e != nil {
			here = append(here, relative{id: id, entry: e, proven: e.Proven.Load(), chains: chains})
		}
	}
	return here
}

// share reflinks as many of the missing blocks as it finds in relatives.
func (s *filling) share(ids []block.VolumeID) error {
	distant, err := s.search(s.shared.relativesHere(s.image.Images, ids), nearRelatives, func(relative) {})
	if err != nil || s.missing.Empty() || len(distant) == 0 {
		return err
	}
	now := s.shared.sharing.searches.Add(1)
	remember := func(r relative) { r.entry.Proven.Store(now) }
	slices.SortStableFunc(distant, func(a, b relative) int { return cmp.Compare(b.proven, a.proven) })
	if distant, err = s.search(distant, provenRelatives, remember); err != nil {
		return err
	}
	random := rand.New(rand.NewPCG(now, 0)) // repeatable, for the simulator
	random.Shuffle(len(distant), func(a, b int) { distant[a], distant[b] = distant[b], distant[a] })
	_, err = s.search(distant, randomRelatives, remember)
	return err
}

// search takes missing blocks from the first limit relatives that have data in the range, and calls
// found for each that supplied any. It returns the relatives that it did not reach.
func (s *filling) search(list []relative, limit int, found func(relative)) (rest []relative, err error) {
	for ; len(list) > 0 && limit > 0 && !s.missing.Empty() && s.waited < relativesWait; list = list[1:] {
		if list[0].chains.skips(list[0].id, s.image) {
			continue
		}
		r, i, span := list[0], s.image, grid.WholeBlocks(s.Offset, s.Length)
		donors := awaitDonors(&s.waited, func() []donor { return r.open(i, span) })
		if len(donors) == 0 {
			continue
		}
		limit--
		before := s.missing
		for n := 0; err == nil && n < len(donors); n++ {
			err = s.reflink(donors[n], s.content().in(donors[n], s.missing.Without(donors[n].lacks), nil))
		}
		closeDonors(donors)
		if err != nil {
			return nil, err
		}
		if s.missing != before {
			s.image.Entry.Reflinks.Add(1)
			list[0].entry.NoteReflinkIn(span)
			if h := list[0].chains.layers[list[0].id].History; h != nil {
				s.image.Images.EntryFor(h.ID.Source).NoteReflinkIn(span)
			}
			found(list[0])
		}
	}
	return list, nil
}

// reflink shares blocks of source with the image, and verifies the result. Blocks that turn out
// wrong are punched out and stay missing.
func (s *filling) reflink(source donor, blocks block.BlockSet) error {
	if err := s.content().reflink(s.image.Data.Raw, source, blocks); err != nil {
		return err
	}
	verified := s.matching(blocks)
	s.missing = s.missing.Without(verified)
	return s.punch(blocks.Without(verified))
}
