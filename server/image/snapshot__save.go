package image

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file decides what a base saves for its snapshots; SNAPSHOTS.md has the table.

// saved reports whether the snapshots are known to need nothing of a range.
func (i *sourceImage) saved(r grid.Range) bool {
	h := i.baseChain()
	return h == nil || h.chain.Saved(r)
}

// save is preserve for an access.
func (i *sourceImage) save(c change) error { return i.preserve(forChain(c)) }

// saveBatch saves the blocks of several accesses to a base.
func (i *sourceImage) saveBatch(changes []change) error {
	list := make([]chain.Change, len(changes))
	for n, c := range changes {
		list[n] = forChain(c)
	}
	return i.baseChain().chain.Save(i.asBase(), list...)
}

func forChain(c change) chain.Change { return chain.Change{Ranges: c.Ranges, Off: c.Off, Data: c.Data} }

// preserve saves the blocks of a change, if the image is a base. The caller must hold none of the
// image's locks.
func (i *sourceImage) preserve(c chain.Change) error {
	h := i.baseChain()
	if h == nil || len(c.Ranges) == 0 {
		return nil
	}
	if err := h.chain.Save(i.asBase(), c); err != nil {
		return fmt.Errorf("save blocks for snapshots: %w", i.disk.failOnIOError(err))
	}
	return nil
}

// mustSave reports whether overwriting a range may need space for its old content.
func (i *sourceImage) mustSave(off, length int64) bool {
	h := i.baseChain()
	if h == nil {
		return false
	}
	needed, err := h.chain.Needed(grid.WholeBlocks(off, length))
	return len(needed) > 0 || err != nil
}

// contradicted returns the blocks of a range that are known to have, or to need, other content than
// that with the checksum which sum returns.
func (i *sourceImage) contradicted(r grid.Range, sum func(off int64) uint32) (found grid.Ranges, err error) {
	if !i.index.mayHaveSums() {
		return nil, nil
	}
	err = i.sums.each(r.Off, r.End, false, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(at int64, e entry) {
			if c := e.condition(sum(at)); c.Bad() || c == block.Suspect && e.state == uncertain {
				found.Add(grid.WholeBlocks(at, grid.Grain))
			}
		})
		return nil
	})
	return found, err
}

// preserveJudged saves the blocks about which the verdicts would mislead a snapshot.
func (i *sourceImage) preserveJudged(verdicts []block.Verdict) error {
	if i.baseChain() == nil {
		return nil
	}
	var judged grid.Ranges
	for _, v := range verdicts {
		r := grid.WholeBlocks(v.Offset, grid.Grain)
		other, err := i.contradicted(r, func(int64) uint32 { return v.Sum })
		if err != nil {
			return err
		}
		if len(other) > 0 && !i.confirms(v) || v.Kind != block.Vouch && !i.expects(v) {
			judged.Add(r)
		}
	}
	return i.preserve(chain.Change{Ranges: judged})
}

// confirms reports whether a verdict vouches for the data that a block has, and only replaces a
// checksum that a crash has left outdated. Zeros do not count, because lost data reads as zeros too.
func (i *sourceImage) confirms(v block.Verdict) bool {
	var found [1]block.Inspected
	return v.Kind == block.Vouch && i.inspect(block.Inspection{Offset: v.Offset, Length: grid.Grain}, found[:], nil) == nil &&
		found[0].Condition == block.Suspect && found[0].Sum == v.Sum && found[0].Hash != 0
}

// expects reports whether a verdict condemns a block with the checksum that it has anyway.
func (i *sourceImage) expects(v block.Verdict) (same bool) {
	err := i.sums.each(v.Offset, v.Offset+grid.Grain, false, func(p *cachedPage) error {
		p.entries(v.Offset, v.Offset+grid.Grain, func(_ int64, e entry) { same = e.condition(v.Sum) == block.Good })
		return nil
	})
	return err == nil && same && v.Kind == block.Condemn
}

// preserveBlank saves those extents of some groups that are absent or were never written. That takes
// at most one record for each.
func (i *sourceImage) preserveBlank(runs []block.RunIndex) error {
	if i.baseChain() == nil {
		return nil
	}
	x := i.index
	extents, err := i.index.extentsOf(slices.Compact(slices.Sorted(slices.Values(runs))))
	if err == nil {
		extents, err = x.extentsWhere(extents, func(r slot) bool { return !x.holds(r.extent) || r.flags&written == 0 })
	}
	if err != nil {
		return err
	}
	var blank grid.Ranges
	for _, e := range extents {
		blank.Add(x.rangeOf(e))
	}
	return i.preserve(chain.Change{Ranges: blank})
}
