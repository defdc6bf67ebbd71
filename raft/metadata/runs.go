package metadata

import (
	"maps"

	"github.com/benbjohnson/immutable"

	"github.com/gabion-storage/gabion/internal/block"
)

// runs are the allocated extent groups of a volume. Set and Delete return a changed copy.
type runs struct {
	*immutable.SortedMap[block.RunIndex, replicas]
	// perDisk counts the extent groups on each disk that has any. Work on a family asks for the
	// replicas of every snapshot, so the answer must not depend on the volume's size.
	perDisk map[diskNumber]int
}

func newRuns() *runs { return runsOf(immutable.NewSortedMap[block.RunIndex, replicas](byRun{})) }

func runsOf(m *immutable.SortedMap[block.RunIndex, replicas]) *runs {
	s := &runs{m, map[diskNumber]int{}}
	for r := range values(m) {
		s.count(r, 1)
	}
	return s
}

func (s *runs) Set(index block.RunIndex, r replicas) *runs {
	next := s.changed(index, s.SortedMap.Set(index, r))
	next.count(r, 1)
	return next
}

func (s *runs) Delete(index block.RunIndex) *runs { return s.changed(index, s.SortedMap.Delete(index)) }

// changed returns the extent groups of m, with counts that leave out the one in which m differs.
func (s *runs) changed(index block.RunIndex, m *immutable.SortedMap[block.RunIndex, replicas]) *runs {
	next := &runs{m, maps.Clone(s.perDisk)}
	was, _ := s.Get(index)
	next.count(was, -1)
	return next
}

func (s *runs) count(r replicas, change int) {
	for _, on := range r[:r.count()] {
		if s.perDisk[on] += change; s.perDisk[on] == 0 {
			delete(s.perDisk, on)
		}
	}
}
