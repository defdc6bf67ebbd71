package index

import (
	"math/bits"

	"github.com/gabion-storage/gabion/internal/block"
)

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
