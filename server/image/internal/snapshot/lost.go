package snapshot

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// HasLost reports whether a part of one extent has a bad block; see Image.HasLostBlocks.
func (i *SourceImage) HasLost(r grid.Range) (bool, error) {
	return anyBad(grid.Ranges{r}, func(b chain.Blocks) error { return i.AsBase().Read([]chain.Blocks{b}) })
}

// HasLost reports whether a part of one extent has a bad block; see Image.HasLostBlocks.
func (l *Logged) HasLost(r grid.Range) (lost bool, err error) {
	err = l.History.Borrow(func(b chain.Base) (err error) {
		// The base comes first: a block that is overwritten meanwhile then has a record.
		inBase := grid.Ranges{r}
		if from := Holding(b, l.Index.ExtentAt(r.Off)); from != nil && !from.Retired() {
			if inBase, err = from.Sums.CondemnedIn(r); err != nil {
				return err
			}
		}
		var suspects grid.Ranges
		err = l.Layer.View(grid.Ranges{r}, func(list []chain.Piece) error {
			suspects = suspects.Union(chain.Where(list, chain.Stored, chain.Lost)).Union(chain.Where(list, chain.Inherited).Within(inBase))
			return nil
		})
		if err == nil {
			lost, err = anyBad(suspects, func(into chain.Blocks) error { return l.Layer.Read(b, into, grid.Ranges{into.Range()}) })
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
			bad := err == nil && WorstOf(blocks).Bad()
			free()
			if bad || err != nil {
				return bad, err
			}
		}
	}
	return false, nil
}

// WorstOf returns the worst condition of the blocks.
func WorstOf(b chain.Blocks) (worst block.Condition) {
	for _, found := range b.Found {
		worst = max(worst, found.Condition)
	}
	return worst
}

// noteLostExtents records those of the extents that the image lacks and its snapshots need.
func (i *SourceImage) noteLostExtents(extents []block.ExtentIndex) {
	var lost chain.Damage
	for _, e := range slices.Compact(slices.Sorted(slices.Values(extents))) {
		if r := i.Index.RangeOf(e); !i.Index.Holds(e) && i.MustSave(r.Off, r.Len()) {
			lost.Add(r)
		}
	}
	if len(lost.Ranges) == 0 {
		return
	}
	for _, l := range i.BaseChain().Chain.Layers() {
		i.Images.NoteLosses(l.Volume, lost)
	}
}

// noteBadInBase is NoteBad only for the source, whose blocks no repair of the snapshot rewrites.
func (l *Logged) noteBadInBase(b chain.Blocks, set grid.Ranges) {
	if bad := chain.DamageIn(b, set); len(bad.Ranges) > 0 && !l.History.Retired.Exists.Load() {
		inBase := bad.Within(chain.Where(l.Layer.Guess(b.Range()), chain.Inherited))
		l.Images.NoteLosses(l.History.ID.Source, chain.DamageIn(b, inBase))
	}
}

// NoteBad records the bad ones among blocks that a task has read from the snapshot.
func (l *Logged) NoteBad(b chain.Blocks, set grid.Ranges) {
	l.Images.NoteLosses(l.ID, chain.DamageIn(b, set))
	l.noteBadInBase(b, set)
}
