package snapshot

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// This file decides what a base saves for its snapshots; SNAPSHOTS.md has the table.

// Saved reports whether the snapshots are known to need nothing of a range.
func (i *SourceImage) Saved(r grid.Range) bool {
	h := i.BaseChain()
	return h == nil || h.Chain.Saved(r)
}

// Save implements index.Keeper.
func (i *SourceImage) Save(c index.Change) error { return i.Preserve(i.forChain(c)) }

// SaveBatch saves the blocks of several accesses to a base.
func (i *SourceImage) SaveBatch(changes []index.Change) error {
	list := make([]chain.Change, len(changes))
	for n, c := range changes {
		list[n] = i.forChain(c)
	}
	return i.BaseChain().Chain.Save(i.AsBase(), list...)
}

// ReadEarly reads the blocks of accesses to a base. SaveBatch must follow.
func (i *SourceImage) ReadEarly(changes []index.Change) {
	var list []grid.Range
	for _, c := range changes {
		list = append(list, c.Ranges...)
	}
	i.BaseChain().Chain.ReadEarly(i.AsBase(), list)
}

// forChain lets no revert save ahead, because a revert drops the records of what it has restored.
func (i *SourceImage) forChain(c index.Change) chain.Change {
	whole := len(c.Ranges) == 1 && c.Ranges[0] == grid.WholeBlocks(c.Off, int64(len(c.Data)))
	return chain.Change{Ranges: c.Ranges, Off: c.Off, Data: c.Data, MayStream: whole && !i.Retired()}
}

// Preserve saves the blocks of a change, if the image is a base. The caller must hold none of the
// image's locks.
func (i *SourceImage) Preserve(c chain.Change) error {
	h := i.BaseChain()
	if h == nil || len(c.Ranges) == 0 {
		return nil
	}
	if err := h.Chain.Save(i.AsBase(), c); err != nil {
		return fmt.Errorf("save blocks for snapshots: %w", i.Disk.FailOnIOError(err))
	}
	return nil
}

// MustSave reports whether overwriting a range may need space for its old content.
func (i *SourceImage) MustSave(off, length int64) bool {
	h := i.BaseChain()
	if h == nil {
		return false
	}
	needed, err := h.Chain.Needed(grid.WholeBlocks(off, length))
	return len(needed) > 0 || err != nil
}

// Contradicted returns the blocks of a range that are known to have, or to need, other content than
// that with the checksum which sum returns.
func (i *SourceImage) Contradicted(r grid.Range, sum func(off int64) uint32) (found grid.Ranges, err error) {
	if !i.Coverage.MayHaveSums() {
		return nil, nil
	}
	err = i.Sums.Entries(r.Off, r.End, false, func(at int64, e sums.Entry) {
		if c := e.Condition(sum(at)); c.Bad() || c == block.Suspect && e.State == sums.Uncertain {
			found.Add(grid.WholeBlocks(at, grid.Grain))
		}
	})
	return found, err
}

// PreserveJudged saves the blocks about which the verdicts would mislead a snapshot.
func (i *SourceImage) PreserveJudged(verdicts []block.Verdict) error {
	if i.BaseChain() == nil {
		return nil
	}
	var judged grid.Ranges
	for _, v := range verdicts {
		r := grid.WholeBlocks(v.Offset, grid.Grain)
		other, err := i.Contradicted(r, func(int64) uint32 { return v.Sum })
		if err != nil {
			return err
		}
		if len(other) > 0 && !i.confirms(v) || v.Kind != block.Vouch && !i.expects(v) {
			judged.Add(r)
		}
	}
	return i.Preserve(chain.Change{Ranges: judged})
}

// confirms reports whether a verdict vouches for the data that a block has, and only replaces a
// checksum that a crash has left outdated. Zeros do not count, because lost data reads as zeros
// too.
func (i *SourceImage) confirms(v block.Verdict) bool {
	var found [1]block.Inspected
	return v.Kind == block.Vouch && i.Inspect(block.Inspection{Offset: v.Offset, Length: grid.Grain}, found[:], nil) == nil &&
		found[0].Condition == block.Suspect && found[0].Sum == v.Sum && found[0].Hash != 0
}

// expects reports whether a verdict condemns a block with the checksum that it has anyway.
func (i *SourceImage) expects(v block.Verdict) (same bool) {
	err := i.Sums.Entries(v.Offset, v.Offset+grid.Grain, false, func(_ int64, e sums.Entry) { same = e.Condition(v.Sum) == block.Good })
	return err == nil && same && v.Kind == block.Condemn
}

// PreserveBlank saves those extents of some groups that are absent or were never written. That
// takes at most one record for each.
func (i *SourceImage) PreserveBlank(groups []block.GroupIndex) error {
	if i.BaseChain() == nil {
		return nil
	}
	x := i.Index
	extents, err := i.Index.ExtentsOf(slices.Compact(slices.Sorted(slices.Values(groups))))
	if err == nil {
		extents, err = x.ExtentsWhere(extents, func(r index.Slot) bool { return !x.Holds(r.Extent) || r.Flags&index.Written == 0 })
	}
	if err != nil {
		return err
	}
	var blank grid.Ranges
	for _, e := range extents {
		blank.Add(x.RangeOf(e))
	}
	return i.Preserve(chain.Change{Ranges: blank})
}
