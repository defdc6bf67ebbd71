package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// HasLostBlocks reports whether a snapshot's indexes or stored checksums reveal a bad block in a
// range of whole blocks. It reads data only to confirm such a finding, and needs no seal.
// ErrCorrupt: the image lacks an extent of the range, so a primary could not serve it.
func (i *Image) HasLostBlocks(off, length int64) (lost bool, err error) {
	err = i.operation("look for lost blocks of volume "+i.name, func() (err error) {
		if err := i.checkRange("check", off, length); err != nil {
			return err
		}
		whole := grid.WholeBlocks(off, length)
		if absent := i.index.absentIn(whole); len(absent) > 0 {
			return fmt.Errorf("%w: the extent at offset %d is missing", block.ErrCorrupt, absent[0].Off)
		}
		check := i.plainHasLost
		if i.logged != nil {
			check = i.logged.hasLost
		}
		for r := range whole.Split(min(loggedStep, i.index.geometry.ExtentSize)) {
			if lost, err = check(r); lost || err != nil {
				break
			}
		}
		return err
	})
	return lost, err
}

// plainHasLost is HasLostBlocks for a part of one extent of a plain image.
func (i *Image) plainHasLost(r grid.Range) (bool, error) {
	suspects, err := i.condemnedIn(r)
	if err != nil {
		return false, err
	}
	return anyBad(suspects, func(b chain.Blocks) error { return i.asBase().Read([]chain.Blocks{b}) })
}

// hasLost is HasLostBlocks for a part of one extent.
func (l *logged) hasLost(r grid.Range) (lost bool, err error) {
	err = l.history.borrow(func(b chain.Base) (err error) {
		// The base comes first: a block that is overwritten meanwhile then has a record.
		inBase := grid.Ranges{r}
		if from := holding(b, l.image.index.geometry.Extent(r.Off)); from != nil {
			if inBase, err = from.condemnedIn(r); err != nil {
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

// condemnedIn returns the blocks of a range that head.sum records as lost.
func (i *Image) condemnedIn(r grid.Range) (set grid.Ranges, err error) {
	if !i.index.mayHaveSums() {
		return nil, nil
	}
	err = i.sums.each(r.Off, r.End, true, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(off int64, e entry) {
			if e.condemned() {
				set.Add(grid.WholeBlocks(off, grid.Grain))
			}
		})
		return nil
	})
	return set, err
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
