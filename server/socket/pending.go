package socket

import "slices"

// pendingSet holds the connections that are not admitted yet.
type pendingSet struct {
	byHost map[string][]*Entry // oldest first; never empty
	count  int
}

func (s *pendingSet) add(e *Entry) {
	if s.byHost == nil {
		s.byHost = map[string][]*Entry{}
	}
	s.byHost[e.host] = append(s.byHost[e.host], e)
	s.count++
}

// remove reports whether e was in the set.
func (s *pendingSet) remove(e *Entry) bool {
	entries := s.byHost[e.host]
	i := slices.Index(entries, e)
	switch {
	case i < 0:
		return false
	case len(entries) == 1:
		delete(s.byHost, e.host)
	default:
		s.byHost[e.host] = slices.Delete(entries, i, i+1)
	}
	s.count--
	return true
}

// evict removes the oldest connection of the host that has the most, so that a flood displaces only
// itself. The set must not be empty.
func (s *pendingSet) evict() *Entry {
	var most []*Entry
	for _, entries := range s.byHost {
		if len(entries) > len(most) || len(entries) == len(most) && entries[0].entered.Before(most[0].entered) {
			most = entries
		}
	}
	oldest := most[0]
	s.remove(oldest)
	return oldest
}
