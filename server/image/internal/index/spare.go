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

// The recovery budget decides how long spare and stale bits stay set. They save device flushes, and
// cost reading after a crash. A period is the time between two checkpoints. See DIRTY.md.

const (
	// maxIsolatedWrite is the longest write that earns budget, in bytes. A flush matters less to a
	// longer one.
	maxIsolatedWrite = 128 << 10
	// unpaidWrites is the number of an image's isolated writes per period that earn nothing.
	unpaidWrites = 150
	// regionsPerWrite is the number of regions that each further one keeps marked for a period.
	regionsPerWrite = 1024
	// maxPaidPeriods bounds how long bits outlast the writes that paid for them.
	maxPaidPeriods = 10
)

// activity describes the recent writes to an extent, as bitmaps of regions.
type activity struct {
	now, before uint64 // written in this period, and in the previous one
	kept        uint64 // the last checkpoint chose to keep their bits
}

func (a *activity) written() uint64 { return a.now | a.before }

// moves reports whether a write of this period began in a region that had none in the previous one.
func (a *activity) moves() bool { return a.now&^a.before != 0 }

func (a *activity) endPeriod(paid bool) {
	if a.kept = a.now; paid || a.moves() {
		a.kept = Everywhere
	}
	a.before, a.now = a.now, 0
}

// account records that a write of length bytes begins in the regions. Called with mu held.
func (d *DirtyBits) account(r *record, regions uint64, length int64) {
	if length <= maxIsolatedWrite && d.isIsolated(r, regions) {
		if d.isolated++; d.isolated > unpaidWrites {
			g := d.group(r.Extent)
			g.budget = min(g.budget+regionsPerWrite, maxPaidPeriods*slotsPerPage*block.RegionsPerExtent)
		}
	}
	r.activity.now |= regions
}

// isIsolated reports whether a write neither repeats nor continues a recent one. Called with mu
// held.
func (d *DirtyBits) isIsolated(r *record, regions uint64) bool {
	if (regions|regions>>1)&r.activity.written() != 0 {
		return false
	}
	if regions&1 == 0 || r.Extent == 0 {
		return true
	}
	previous := d.record(r.Extent - 1)
	return previous == nil || previous.activity.written()>>63 == 0
}

// wantAffordable requests all dirty bits of an index group's extents with data, if its budget
// covers them for a period. Called with mu held, and with the group's records in memory.
func (d *DirtyBits) wantAffordable(g *group) {
	var extents uint64
	for n := range g.live {
		if g.live[n].Flags&(Written|Arriving) == Written {
			extents |= 1 << n
		}
	}
	extents &= g.present.Load()
	if extents == 0 || int32(bits.OnesCount64(extents))*block.RegionsPerExtent > g.budget {
		return
	}
	g.paid = true
	for ; extents != 0; extents &= extents - 1 {
		r := &g.live[bits.TrailingZeros64(extents)]
		if r.dirty() != Everywhere || d.coverage.summing.Load() && r.Stale != Everywhere {
			d.enqueue(r, Everywhere)
		}
	}
}

// pay charges a group for keeping its dirty bits for another period.
func (g *group) pay() {
	var cost int32
	for n := range g.live {
		cost += int32(bits.OnesCount64(g.live[n].Behind))
	}
	g.paid = cost > 0 && g.budget >= cost
	g.budget = max(0, min(g.budget, maxPaidPeriods*cost)-cost)
}

// EndPeriod chooses the bits that a checkpoint keeps.
func (d *DirtyBits) EndPeriod() {
	d.mu.Lock()
	d.committed, d.isolated = 0, 0
	d.mu.Unlock()
	d.eachGroup(func(g *group) {
		g.pay()
		for n := range g.live {
			g.live[n].activity.endPeriod(g.paid)
		}
	})
}
