package image

import (
	"fmt"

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
	return i.index.restore(g, runs)
}
