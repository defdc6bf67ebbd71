package index

import (
	"math/bits"

	"github.com/gabion-storage/gabion/internal/block"
)

// A behind bit is spare if it was set in advance or has expired, until a write begins in its
// region. That write needs no commit. Only memory knows which bits are spare: an open image leaves
// them out of its reports, and after a crash they all count.

// scatteredAfter is the number of records that an image commits between two checkpoints before it
// marks whole extents. A volume that is seldom written thus keeps exact bits, and recovers cheaply.
const scatteredAfter = 16

// differing returns the regions that may differ from other replicas.
func (r *record) differing() uint64 { return r.Behind &^ r.spare }

// scattered reports whether the image marks whole extents. Called with mu held.
func (d *DirtyBits) scattered() bool { return d.committed >= scatteredAfter }

// widen returns the regions to mark for a write that lacks the needed ones. An extent with data is
// marked whole only at its second commit since a checkpoint: a lone write would gain nothing, and a
// crash would cost 64 times the reading. Called with mu held.
func (d *DirtyBits) widen(r *record, need uint64) uint64 {
	if d.scattered() && (r.activity.moves() || r.Flags&Written == 0) || r.Flags&Arriving != 0 {
		return Everywhere
	}
	return need | ahead(r.dirty()|need, need)
}

// wantBlank requests dirty bits for the extents of a group that were never written, if writes are
// scattered. Another group's allocation may be uncommitted, and could not be repeated once written.
// Called with mu held, and with the group's records in memory.
func (d *DirtyBits) wantBlank(extentGroup block.GroupIndex) {
	if !d.scattered() || d.coverage.mayHaveSums && !d.coverage.summing.Load() { // uncover would rewrite each record anyway
		return
	}
	end := min(extentGroup.First()+block.ExtentsPerGroup, block.ExtentIndex(d.extents.Load()))
	for e := extentGroup.First(); e < end; e++ {
		if r := d.record(e); d.Present(e) && r.Flags&(Written|Arriving) == 0 && r.Paged == 0 {
			d.enqueue(r, Everywhere)
		}
	}
}

// ahead returns the regions after the needed ones to set dirty in advance. It doubles the length of
// the consecutive dirty range, so a sequential writer waits for six commits per extent instead of
// 64. An isolated region, typical of random writes, adds none.
func ahead(marked, need uint64) uint64 {
	top := 63 - bits.LeadingZeros64(need)
	row := bits.LeadingZeros64(^(marked << (63 - top))) // consecutive dirty regions, ending at top
	if row < 2 {
		return 0
	}
	return (uint64(1)<<min(row, 63) - 1) << (top + 1)
}

// withdraw clears the dirty bits of those regions that are spare and not stale, in memory. It
// reports whether there were any. A spare region is synced, so its unflushed bit goes too.
func (r *record) withdraw(regions uint64) bool {
	regions &= r.spare &^ r.Stale
	r.Behind, r.Unflushed, r.spare = r.Behind&^regions, r.Unflushed&^regions, r.spare&^regions
	return regions != 0
}
