package index

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// ExtentsWhere returns the extents whose records match.
func (x *Index) ExtentsWhere(extents []block.ExtentIndex, match func(Slot) bool) (found []block.ExtentIndex, err error) {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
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

// LastPresent is the end of the last extent that is present or kept, at most size.
func (x *Index) LastPresent(size int64) int64 {
	for e := int64(x.nodesFor(x.Headers.Size()))*groupsPerNode*slotsPerPage - 1; e >= 0; e-- {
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
func (x *Index) Lost(extentGroups []block.GroupIndex) []block.ExtentIndex {
	return Lacking(extentGroups, x.Geometry.Extents(x.Headers.Size()), x.Present)
}

// Lacking lists the groups' extents that has rejects, in a volume of so many extents.
func Lacking(extentGroups []block.GroupIndex, extents int64, has func(block.ExtentIndex) bool) (lost []block.ExtentIndex) {
	for _, r := range extentGroups {
		for e := r.First(); e < r.First()+block.ExtentsPerGroup && int64(e) < extents; e++ {
			if !has(e) {
				lost = append(lost, e)
			}
		}
	}
	return lost
}

// extentGroupSet is a set of extent groups.
type extentGroupSet map[block.GroupIndex]bool

func setOf(extentGroups []block.GroupIndex) extentGroupSet {
	s := make(extentGroupSet, len(extentGroups))
	for _, r := range extentGroups {
		s[r] = true
	}
	return s
}

// RegionsOf returns the regions of present extents that a set touches.
func (x *Index) RegionsOf(set grid.Ranges) (list []block.DirtyExtent) {
	g := x.Geometry
	for _, whole := range set.Within(grid.Ranges{{End: x.Headers.Size()}}) {
		for r := range whole.Split(g.ExtentSize) {
			e := g.Extent(r.Off)
			if !x.Present(e) {
				continue
			}
			if len(list) == 0 || list[len(list)-1].Extent != e {
				list = append(list, block.DirtyExtent{Extent: e})
			}
			list[len(list)-1].Regions |= g.Regions(e, r.Off, r.Len())
		}
	}
	return list
}
