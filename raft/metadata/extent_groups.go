package metadata

import (
	"maps"

	"github.com/benbjohnson/immutable"

	"github.com/gabion-storage/gabion/internal/block"
)

// extentGroups are the allocated extent groups of a volume. Set and Delete return a changed copy.
type extentGroups struct {
	*immutable.SortedMap[block.GroupIndex, replicas]
	// perDisk counts the extent groups on each disk that has any. Work on a family asks for the
	// replicas of every snapshot, so the answer must not depend on the volume's size.
	perDisk map[diskNumber]int
}

func newExtentGroups() *extentGroups {
	return extentGroupsOf(immutable.NewSortedMap[block.GroupIndex, replicas](byExtentGroup{}))
}

func extentGroupsOf(m *immutable.SortedMap[block.GroupIndex, replicas]) *extentGroups {
	s := &extentGroups{m, map[diskNumber]int{}}
	for r := range values(m) {
		s.count(r, 1)
	}
	return s
}

func (s *extentGroups) Set(index block.GroupIndex, r replicas) *extentGroups {
	next := s.changed(index, s.SortedMap.Set(index, r))
	next.count(r, 1)
	return next
}

func (s *extentGroups) Delete(index block.GroupIndex) *extentGroups {
	return s.changed(index, s.SortedMap.Delete(index))
}

// changed returns the extent groups of m, with counts that leave out the one in which m differs.
func (s *extentGroups) changed(index block.GroupIndex, m *immutable.SortedMap[block.GroupIndex, replicas]) *extentGroups {
	next := &extentGroups{m, maps.Clone(s.perDisk)}
	was, _ := s.Get(index)
	next.count(was, -1)
	return next
}

func (s *extentGroups) count(r replicas, change int) {
	for _, on := range r[:r.count()] {
		if s.perDisk[on] += change; s.perDisk[on] == 0 {
			delete(s.perDisk, on)
		}
	}
}
