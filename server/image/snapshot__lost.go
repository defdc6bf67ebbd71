package image

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// hasLost reports whether a part of one extent has a bad block; see Image.HasLostBlocks.
func (i *sourceImage) hasLost(r grid.Range) (bool, error) {
	suspects, err := i.sums.condemnedIn(r)
	if err != nil {
		return false, err
	}
	return anyBad(suspects, func(b chain.Blocks) error { return i.asBase().Read([]chain.Blocks{b}) })
}

// hasLost reports whether a part of one extent has a bad block; see Image.HasLostBlocks.
func (l *logged) hasLost(r grid.Range) (lost bool, err error) {
	err = l.history.borrow(func(b chain.Base) (err error) {
		// The base comes first: a block that is overwritten meanwhile then has a record.
		inBase := grid.Ranges{r}
		if from := holding(b, l.index.geometry.Extent(r.Off)); from != nil {
			if inBase, err = from.sums.condemnedIn(r); err != nil {
				return err
			}
		}
		var suspects grid.Ranges
		err = l.layer.View(grid.Ranges{r}, func(list []chain.Piece) error {
			suspects = suspects.Union(chain.KnownBad(list)).Union(chain.Where(list, chain.Inherited).Within(inBase))
			return nil
		})
		if err == nil {
			lost, err = anyBad(suspects, func(into chain.Blocks) error { return l.layer.Read(b, into, grid.Ranges{into.Range()}) })
		}
		return err
	})
	return lost, err
}

// anyBad reads a set up to its first bad block. A condemned block is good if it matches its
// checksum after all.
func anyBad(set grid.Ranges, read func(chain.Blocks) error) (bool, error) {
	for _, r := range set {
		for part := range r.Split(block.MaxFill) {
			blocks, free := chain.NewBlocks(part)
			err := read(blocks)
			bad := err == nil && worstOf(blocks).Bad()
			free()
			if bad || err != nil {
				return bad, err
			}
		}
	}
	return false, nil
}

// worstOf returns the worst condition of the blocks.
func worstOf(b chain.Blocks) (worst block.Condition) {
	for _, found := range b.Found {
		worst = max(worst, found.Condition)
	}
	return worst
}

// noteLostExtents records those of the extents that the image lacks and its snapshots need.
func (i *sourceImage) noteLostExtents(extents []block.ExtentIndex) {
	var lost chain.Damage
	for _, e := range slices.Compact(slices.Sorted(slices.Values(extents))) {
		if r := i.index.rangeOf(e); !i.index.holds(e) && i.mustSave(r.Off, r.Len()) {
			lost.Add(r)
		}
	}
	if len(lost.Ranges) == 0 {
		return
	}
	for _, l := range i.baseChain().chain.Layers() {
		i.images.noteLosses(l.Volume, lost)
	}
}

// noteBadInBase is noteBad only for the source, whose blocks no repair of the snapshot rewrites.
func (l *logged) noteBadInBase(b chain.Blocks, set grid.Ranges) {
	if bad := chain.DamageIn(b, set); len(bad.Ranges) > 0 && !l.history.retired.exists.Load() {
		inBase := bad.Within(chain.Where(l.layer.Guess(b.Range()), chain.Inherited))
		l.images.noteLosses(l.history.id.source, chain.DamageIn(b, inBase))
	}
}

// noteBad records the bad ones among blocks that a task has read from the snapshot.
func (l *logged) noteBad(b chain.Blocks, set grid.Ranges) {
	l.images.noteLosses(l.id, chain.DamageIn(b, set))
	l.noteBadInBase(b, set)
}
