package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// Restore durably allocates the missing extents of committed groups: missed allocations, damaged
// records, and data that head.img lost. They are zero-filled and fully marked behind, so that a
// resync compares all of them, and any remains of their data are discarded. Present extents are
// unchanged.
//
// If the disk was rolled back, runs must list every group committed here. All are then fully marked
// behind, and Content becomes g. g must be the sealed generation. Restore is idempotent and returns
// the errors of Birth.
func (i *Image) Restore(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("restore extent groups of volume %s at generation %d", i.name, g)
	return i.operation(what, func() error { return i.restore(g, runs) })
}

func (i *Image) restore(g block.Generation, runs []block.RunIndex) error {
	i.noteLostExtents(i.Lost(runs))
	if err := i.vacate(runs); err != nil {
		return err
	}
	i.moves.Lock()
	defer i.moves.Unlock()
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	if err := i.sealedAt(g); err != nil {
		return err
	}
	extents, err := i.extents(runs)
	if err != nil {
		return err
	}
	if err := i.distrust(extents); err != nil {
		return err
	}
	return i.allocate(slot{flags: present | written, allocatedAt: g, behind: everywhere}, slices.DeleteFunc(extents, x.present), len(runs))
}

// distrust sets all behind bits of the present extents if the disk was rolled back, because their
// dirty bits do not cover the missing writes. It writes the bits before the header, so that the
// step is repeated after a crash between the two. Called with index.turn held.
func (i *Image) distrust(extents []block.ExtentIndex) error {
	x := &i.index
	h := x.header
	if h.content == h.generation {
		return nil
	}
	if err := x.markAllBehind(extents); err != nil {
		return err
	}
	h.content = h.generation
	return x.writeHeader(h)
}

// markAllBehind sets all behind bits of those extents that are present. Called with turn held.
func (x *index) markAllBehind(extents []block.ExtentIndex) error {
	here := slices.DeleteFunc(slices.Clone(extents), func(e block.ExtentIndex) bool { return !x.present(e) })
	return x.rewrite(here, func(s *slot) {
		s.flags |= written
		s.behind = everywhere
	})
}
