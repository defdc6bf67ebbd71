package index

import (
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Holds reports whether head.img has an extent, for the volume or only for its snapshots. It looks
// twice, because the extent may be changing from either state to the other.
func (x *Index) Holds(e block.ExtentIndex) bool {
	if x.Present(e) {
		return true
	}
	return x.Kept(e) || x.Present(e)
}

// Kept reports whether an extent has left the volume, but snapshots may still read its data.
func (x *Index) Kept(e block.ExtentIndex) bool {
	g := x.group(e)
	return g != nil && g.kept.Load()>>(e%slotsPerPage)&1 != 0
}

// KeptRuns lists the extent groups that have a kept extent, in order.
func (x *Index) KeptRuns() (runs []block.RunIndex) {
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

// ExtentsWhere returns the extents whose records match.
func (x *Index) ExtentsWhere(extents []block.ExtentIndex, match func(Slot) bool) (found []block.ExtentIndex, err error) {
	x.turn.Lock()
	defer x.turn.Unlock()
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return nil, x.disk.FailUnlessFull(err)
		}
		x.mu.Lock()
		if match(x.record(e).Slot) {
			found = append(found, e)
		}
		x.mu.Unlock()
	}
	return found, nil
}

// Moving reports whether a record has the arriving flag. Such records are always in memory.
func (x *Index) Moving(e block.ExtentIndex) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.record(e)
	return r != nil && r.Flags&Arriving != 0
}

// Arriving lists the migrating extent groups, in order.
func (x *Index) Arriving() (runs []block.RunIndex) {
	x.each(func(r *record) {
		if r.Flags&Arriving != 0 {
			runs = append(runs, r.Extent.RunOf())
		}
	})
	return slices.Compact(runs)
}

// RangeOf returns the bytes of an extent.
func (x *Index) RangeOf(e block.ExtentIndex) grid.Range { return extentRange(x.Geometry, e) }

func extentRange(g block.Geometry, e block.ExtentIndex) grid.Range {
	return grid.WholeBlocks(int64(e)*g.ExtentSize, g.ExtentSize)
}

// Differing returns the regions of an extent that may differ from other replicas, which are all if
// it is not present.
func (x *Index) Differing(e block.ExtentIndex) uint64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.Present(e) {
		return Everywhere
	}
	if r := x.record(e); r != nil { // records with dirty bits are always in memory
		return r.differing()
	}
	return 0
}

// LastPresent is the end of the last extent that is present or kept, at most size.
func (x *Index) LastPresent(size int64) int64 {
	for e := int64(x.nodesFor(x.Size()))*groupsPerNode*slotsPerPage - 1; e >= 0; e-- {
		if x.group(block.ExtentIndex(e)) == nil {
			e -= e % (groupsPerNode * slotsPerPage) // nothing in the whole node
			continue
		}
		if x.Holds(block.ExtentIndex(e)) {
			return min(size, (e+1)*x.Geometry.ExtentSize)
		}
	}
	return 0
}

// Lost lists the groups' extents, below Size, that have no valid record or lie beyond the end of
// head.img. If the groups were committed on this disk, it has lost these extents.
func (x *Index) Lost(runs []block.RunIndex) []block.ExtentIndex {
	var lost []block.ExtentIndex
	extents := x.disk.Geometry.Extents(x.Size())
	for _, r := range runs {
		for e := r.First(); e < r.First()+block.ExtentsPerRun && int64(e) < extents; e++ {
			if !x.Present(e) {
				lost = append(lost, e)
			}
		}
	}
	return lost
}

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (x *Index) Unflushed(runs []block.RunIndex) bool {
	set := setOf(runs)
	return x.some(func(r *record) bool { return r.Unflushed != 0 && set[r.Extent.RunOf()] })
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
func (x *Index) Behind() []block.ExtentMarks { return x.marks((*record).differing) }

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (x *Index) Suspect() bool {
	return x.some(func(r *record) bool { return r.Flags&Suspect != 0 })
}

// Stale lists, in order, the regions whose checksums a crash would make uncertain now.
func (x *Index) Stale() (list []block.ExtentMarks) {
	return x.marks(func(r *record) uint64 { return r.Stale & r.Behind })
}

// RecentlyStale is Stale without the regions that only the recovery budget keeps marked, which can
// be the whole volume.
func (x *Index) RecentlyStale() []block.ExtentMarks {
	return x.marks(func(r *record) uint64 {
		if x.group(r.Extent).paid {
			return r.Stale & r.Behind & r.activity.written()
		}
		return r.Stale & r.Behind
	})
}

// RegionsOf returns the regions of present extents that a set touches.
func (x *Index) RegionsOf(set grid.Ranges) (list []block.ExtentMarks) {
	g := x.Geometry
	for _, whole := range set.Within(grid.Ranges{{End: x.Size()}}) {
		for r := range whole.Split(g.ExtentSize) {
			e := g.Extent(r.Off)
			if !x.Present(e) {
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

// AbsentIn returns the parts of a range whose extents are not present.
func (x *Index) AbsentIn(r grid.Range) (set grid.Ranges) {
	for part := range r.Split(x.Geometry.ExtentSize) {
		if !x.Present(x.Geometry.Extent(part.Off)) {
			set.Add(part)
		}
	}
	return set
}

// InMemory returns an extent's record if that is in memory, as it is while it has dirty or stale
// bits. Otherwise the result is zero.
func (x *Index) InMemory(e block.ExtentIndex) Slot {
	x.mu.Lock()
	defer x.mu.Unlock()
	if r := x.record(e); r != nil {
		return r.Slot
	}
	return Slot{}
}
