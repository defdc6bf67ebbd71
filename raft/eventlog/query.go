package eventlog

import (
	"cmp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Select answers a request from archived groups, in any order, and from the newer events, in order.
// The result shares its events and groups with the arguments.
func Select(q *metapb.ListEventsRequest, archived []*metapb.EventGroup, newer []*metapb.Event) (list []*metapb.EventGroup) {
	for _, g := range archived {
		if Matches(q, g) {
			list = append(list, g)
		}
	}
	slices.SortFunc(list, func(a, b *metapb.EventGroup) int { return Compare(a.First, b.First) })
	for _, e := range newer {
		switch g := Single(e); {
		case !Matches(q, g):
		case q.GetRaw():
			list = append(list, g)
		default:
			list = Add(list, e)
		}
	}
	if limit := int(q.GetMaxEntries()); limit > 0 {
		return list[max(0, len(list)-limit):]
	}
	return list
}

// Compare orders events as the log does.
func Compare(a, b *metapb.Event) int {
	return cmp.Or(cmp.Compare(a.GetIndex(), b.GetIndex()), cmp.Compare(a.GetOrdinal(), b.GetOrdinal()))
}

// Matches reports whether a group passes all filters of a request.
func Matches(q *metapb.ListEventsRequest, g *metapb.EventGroup) bool {
	e := g.GetFirst()
	switch {
	case len(q.GetTypes()) > 0 && !slices.ContainsFunc(q.GetTypes(), func(t string) bool { return strings.EqualFold(t, e.GetType()) }):
		return false
	case e.GetRoutine() && !q.GetRaw() && len(q.GetTypes()) == 0:
		return false
	case g.GetSeveralVolumes() && (q.GetVolumeId() != "" || q.GetVolumeName() != ""):
		return false
	case q.GetSince() != 0 && g.GetLastTime() < q.GetSince(), q.GetUntil() != 0 && e.GetTime() > q.GetUntil():
		return false
	}
	return allows(q.GetVolumeId(), e.GetVolumeId()) && allows(q.GetVolumeName(), e.GetVolumeName()) &&
		allows(q.GetNode(), e.GetNode()) && allows(q.GetDiskId(), e.GetDiskId())
}

func allows(filter, value string) bool { return filter == "" || filter == value }
