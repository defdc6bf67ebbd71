package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Birth durably allocates every extent of the groups, zero-filled, at g, which must be the sealed
// generation. It is idempotent. ErrPrecondition: an extent allocated in an older generation has
// been written, and is left untouched. ErrStale: g is below the sealed generation. ErrNoSpace: no
// extent can be assumed to be allocated.
func (i *Image) Birth(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("allocate extents of volume %s at generation %d", i.handle.Name, g)
	return i.handle.Operation(what, func() error { return i.allocateRuns(g, runs) })
}

func (i *Image) allocateRuns(g block.Generation, runs []block.RunIndex) error {
	if err := i.content.Vacate(runs, nil); err != nil {
		return err
	}
	return i.handle.Index.Birth(g, runs)
}

// Restore durably allocates the missing extents of committed groups: missed allocations, damaged
// records, and data that head.img lost. They are zero-filled and fully marked behind, so that a
// resync compares all of them, and any remains of their data are discarded. Present extents are
// unchanged.
//
// If the disk was rolled back, runs must list every group committed here. All are then fully marked
// behind, and Content becomes g. g must be the sealed generation. Restore is idempotent and returns
// the errors of Birth.
func (i *Image) Restore(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("restore extent groups of volume %s at generation %d", i.handle.Name, g)
	return i.handle.Operation(what, func() error { return i.restore(g, runs) })
}

func (i *Image) restore(g block.Generation, runs []block.RunIndex) error {
	if err := i.content.Vacate(runs, i.Lost(runs)); err != nil {
		return err
	}
	return i.handle.Index.Restore(g, runs)
}
