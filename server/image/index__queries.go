package image

import (
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// holds reports whether head.img has an extent, for the volume or only for its snapshots. It looks
// twice, because the extent may be changing from either state to the other.
func (x *index) holds(e block.ExtentIndex) bool {
	if x.present(e) {
		return true
	}
	return x.kept(e) || x.present(e)
}

// kept reports whether an extent has left the volume, but snapshots may still read its data.
func (x *index) kept(e block.ExtentIndex) bool {
	g := x.group(e)
	return g != nil && g.kept.Load()>>(e%slotsPerPage)&1 != 0
}

// keptRuns lists the extent groups that have a kept extent, in order.
func (x *index) keptRuns() (runs []block.RunIndex) {
	tree := *x.tree.Load()
	for n := range tree {
		groups := tree[n].Load()
		for k := 0; groups != nil && k < groupsPerNode; k++ {
			for set := groups[k].kept.Load(); set != 0; set &= set - 1 {
				runs = append(runs, block.ExtentIndex((n*groupsPerNode+k)*slotsPerPage+bits.TrailingZeros64(set)).RunOf())
			}
		}
	}
	return slices.Compact(runs)
}

// extentsWhere returns the extents whose records match.
func (x *index) extentsWhere(extents []block.ExtentIndex, match func(slot) bool) (found []block.ExtentIndex, err error) {
	x.turn.Lock()
	defer x.turn.Unlock()
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, x.disk.failUnlessFull(err)
		}
		x.mu.Lock()
		if match(x.record(e).slot) {
			found = append(found, e)
		}
		x.mu.Unlock()
	}
	return found, nil
}

// moving reports whether a record has the arriving flag. Such records are always in memory.
func (x *index) moving(e block.ExtentIndex) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.record(e)
	return r != nil && r.flags&arriving != 0
}

// arriving lists the migrating extent groups, in order.
func (x *index) arriving() (runs []block.RunIndex) {
	x.each(func(r *record) {
		if r.flags&arriving != 0 {
			runs = append(runs, r.extent.RunOf())
		}
	})
	return slices.Compact(runs)
}

// rangeOf returns the bytes of an extent.
func (x *index) rangeOf(e block.ExtentIndex) grid.Range { return extentRange(x.geometry, e) }

func extentRange(g block.Geometry, e block.ExtentIndex) grid.Range {
	return grid.WholeBlocks(int64(e)*g.ExtentSize, g.ExtentSize)
}

// differing returns the regions of an extent that may differ from other replicas, which are all if it
// is not present.
func (x *index) differing(e block.ExtentIndex) uint64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.present(e) {
		return everywhere
	}
	if r := x.record(e); r != nil { // records with dirty bits are always in memory
		return r.differing()
	}
	return 0
}

// lastPresent is the end of the last extent that is present or kept, at most size.
func (x *index) lastPresent(size int64) int64 {
	for e := int64(x.nodesFor(x.Size()))*groupsPerNode*slotsPerPage - 1; e >= 0; e-- {
		if x.group(block.ExtentIndex(e)) == nil {
			e -= e % (groupsPerNode * slotsPerPage) // nothing in the whole node
			continue
		}
		if x.holds(block.ExtentIndex(e)) {
			return min(size, (e+1)*x.geometry.ExtentSize)
		}
	}
	return 0
}

// Lost lists the groups' extents, below Size, that have no valid record or lie beyond the end of
// head.img. If the groups were committed on this disk, it has lost these extents.
func (x *index) Lost(runs []block.RunIndex) []block.ExtentIndex {
	var lost []block.ExtentIndex
	extents := x.disk.geometry.Extents(x.Size())
	for _, r := range runs {
		for e := r.First(); e < r.First()+block.ExtentsPerRun && int64(e) < extents; e++ {
			if !x.present(e) {
				lost = append(lost, e)
			}
		}
	}
	return lost
}

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (x *index) Unflushed(runs []block.RunIndex) bool {
	set := setOf(runs)
	return x.some(func(r *record) bool { return r.unflushed != 0 && set[r.extent.RunOf()] })
}

// runSet is a set of extent groups.
type runSet map[block.RunIndex]bool

func setOf(runs []block.RunIndex) runSet {
	s := make(runSet, len(runs))
	for _, r := range runs {
		s[r] = true
	}
	return s
}

// Behind lists, in order, the present extents with regions that may differ from other replicas.
// Concurrent writes may mark more.
func (x *index) Behind() []block.ExtentMarks { return x.marks((*record).differing) }

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (x *index) Suspect() bool {
	return x.some(func(r *record) bool { return r.flags&suspect != 0 })
}

// Stale lists, in order, the regions whose checksums a crash would make uncertain now.
func (x *index) Stale() (list []block.ExtentMarks) {
	return x.marks(func(r *record) uint64 { return r.stale & r.behind })
}

// RecentlyStale is Stale without the regions that only the recovery budget keeps marked, which can be
// the whole volume.
func (x *index) RecentlyStale() []block.ExtentMarks {
	return x.marks(func(r *record) uint64 {
		if x.group(r.extent).paid {
			return r.stale & r.behind & r.activity.written()
		}
		return r.stale & r.behind
	})
}

// regionsOf returns the regions of present extents that a set touches.
func (x *index) regionsOf(set grid.Ranges) (list []block.ExtentMarks) {
	g := x.geometry
	for _, whole := range set.Within(grid.Ranges{{End: x.Size()}}) {
		for r := range whole.Split(g.ExtentSize) {
			e := g.Extent(r.Off)
			if !x.present(e) {
				continue
			}
			if len(list) == 0 || list[len(list)-1].Extent != e {
				list = append(list, block.ExtentMarks{Extent: e})
			}
			list[len(list)-1].Regions |= g.Regions(e, r.Off, r.Len())
		}
	}
	return list
}

// absentIn returns the parts of a range whose extents are not present.
func (x *index) absentIn(r grid.Range) (set grid.Ranges) {
	for part := range r.Split(x.geometry.ExtentSize) {
		if !x.present(x.geometry.Extent(part.Off)) {
			set.Add(part)
		}
	}
	return set
}

// InMemory returns an extent's record if that is in memory, as it is while it has dirty or stale bits.
// Otherwise the result is zero.
func (x *index) InMemory(e block.ExtentIndex) slot {
	x.mu.Lock()
	defer x.mu.Unlock()
	if r := x.record(e); r != nil {
		return r.slot
	}
	return slot{}
}
