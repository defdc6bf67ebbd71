package image

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// storage is the place of an image's data, which follows the changes of its extents.
type storage interface {
	// extend makes room for size bytes, or at least for need bytes. It calls beforeGrowth before the
	// file grows. The index makes one call of extend or blank at a time.
	extend(size, need int64, beforeGrowth func() error) error
	// blank durably zeroes extents that are about to be allocated, and reports whether they have
	// checksums. written means that their records will count as written.
	blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error)
	// freeAll durably releases the space of extents that are being removed.
	freeAll(extents []block.ExtentIndex) error
	// takesNoSpace reports whether no block of an extent group is known to be allocated.
	takesNoSpace(run block.RunIndex) bool
	// extentsChanged announces that the image has gained or lost extents. It must not block.
	extentsChanged(extents []block.ExtentIndex)
	// dropSums discards the checksums of an extent that will be written without them.
	dropSums(e block.ExtentIndex) error
}

// keeper preserves an image's old content for its snapshots.
type keeper interface {
	// saved reports whether the snapshots are known to need nothing of a range. It must not block or
	// call the index.
	saved(r grid.Range) bool
	// save gives the snapshots what they need of the blocks that are about to change.
	save(c change) error
	// hasSnapshots reports whether any snapshot may read the image.
	hasSnapshots() bool
	// pairingFor returns the pairing of a header that is about to be written.
	pairingFor(next header) pairing
	// withdrawTrust announces that the cache drops checksums on which a snapshot may rely. It must not
	// block or call the index.
	withdrawTrust()
}

// change is the blocks that an access changes.
type change struct {
	Ranges grid.Ranges
	// Data is the new content from Off on, as far as it is known.
	Off  int64
	Data []byte
}

// register sets the hooks, before the first change of the index.
func (x *index) register(s storage, k keeper) { x.storage, x.keeper = s, k }

// isSaved reports whether an access is known to change nothing that a snapshot needs.
func (x *index) isSaved(a *access) bool {
	switch {
	case a.amends:
		return true
	case a.only == nil:
		return x.keeper.saved(grid.WholeBlocks(a.off, a.length))
	}
	return !slices.ContainsFunc(*a.only, func(r grid.Range) bool { return !x.keeper.saved(r) })
}

// change returns what the access changes.
func (a *access) change() change {
	c := change{Ranges: grid.Ranges{grid.WholeBlocks(a.off, a.length)}, Off: a.off, Data: a.data}
	if a.only != nil {
		c.Ranges = *a.only
	}
	return c
}
