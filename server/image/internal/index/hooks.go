package index

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Storage is the place of an image's data, which follows the changes of its extents.
type Storage interface {
	// Extend makes room for size bytes, or at least for need bytes. It calls beforeGrowth before
	// the file grows. The index makes one call of Extend or Blank at a time.
	Extend(size, need int64, beforeGrowth func() error) error
	// Blank durably zeroes extents that are about to be allocated, and reports whether they have
	// checksums. written means that their records will count as written.
	Blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error)
	// FreeAll durably releases the space of extents that are being removed.
	FreeAll(extents []block.ExtentIndex) error
	// TakesNoSpace reports whether no block of an extent group is known to be allocated.
	TakesNoSpace(extentGroup block.GroupIndex) bool
	// ExtentsChanged announces that the image has gained or lost extents. It must not block.
	ExtentsChanged(extents []block.ExtentIndex)
	// DropSums discards the checksums of an extent that will be written without them.
	DropSums(e block.ExtentIndex) error
}

// Keeper preserves an image's old content for its snapshots.
type Keeper interface {
	// Saved reports whether the snapshots are known to need nothing of a range. It must not block
	// or call the index.
	Saved(r grid.Range) bool
	// Save gives the snapshots what they need of the blocks that are about to change.
	Save(c Change) error
	// HasSnapshots reports whether any snapshot may read the image.
	HasSnapshots() bool
	// PairingFor returns the pairing of a header that is about to be written.
	PairingFor(next Header) Pairing
	// WithdrawTrust announces that the cache drops checksums on which a snapshot may rely. It must
	// not block or call the index.
	WithdrawTrust()
}

// Change is the blocks that an access changes.
type Change struct {
	Ranges grid.Ranges
	// Data is the new content from Off on, as far as it is known.
	Off  int64
	Data []byte
}

// Register sets the hooks, before the first change of the index.
func (x *Index) Register(s Storage, k Keeper) {
	x.storage, x.Coverage.keeper = s, k
}

// IsSaved reports whether an access is known to change nothing that a snapshot needs.
func (x *Index) IsSaved(a *Access) bool {
	switch {
	case a.Amends:
		return true
	case a.Only == nil:
		return x.Coverage.keeper.Saved(grid.WholeBlocks(a.Off, a.Length))
	}
	return !slices.ContainsFunc(*a.Only, func(r grid.Range) bool { return !x.Coverage.keeper.Saved(r) })
}

// Change returns what the access changes.
func (a *Access) Change() Change {
	c := Change{Ranges: grid.Ranges{grid.WholeBlocks(a.Off, a.Length)}, Off: a.Off, Data: a.Data}
	if a.Only != nil {
		c.Ranges = *a.Only
	}
	return c
}
