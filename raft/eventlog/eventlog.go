// Package eventlog groups and filters cluster events; see raft/metadata/HISTORY.md. The metadata
// state machine stores what Add returns, so a change to Add needs a new feature level.
package eventlog

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// BurstSize is the least number of events that are counted instead of listed.
	BurstSize = 10
	// BurstGap is the longest pause within a burst.
	BurstGap = 30 * time.Second
	// burstSpan is the longest burst, so that a steady trickle does not stay one line for ever.
	burstSpan = time.Hour
)

// Kind is what the events of a burst have in common.
type Kind struct{ Type, Node, Disk, Actor string }

// KindOf returns the kind of an event. The node of a volume's event is its primary or its consumer
// rather than the cause, and would split one storm into a run per node.
func KindOf(e *metapb.Event) Kind {
	k := Kind{Type: e.GetType(), Disk: e.GetDiskId(), Actor: e.GetActor()}
	if e.GetVolumeId() == "" {
		k.Node = e.GetNode()
	}
	return k
}

// Single returns the group that holds only e.
func Single(e *metapb.Event) *metapb.EventGroup {
	return &metapb.EventGroup{First: e, Count: 1, LastIndex: e.GetIndex(), LastTime: e.GetTime()}
}

// Join returns a new group with the events of g and then e. g may be nil. If their nodes differ, the
// group names none.
func Join(g *metapb.EventGroup, e *metapb.Event) *metapb.EventGroup {
	if g == nil {
		return Single(e)
	}
	first := g.First
	if first.GetNode() != "" && first.GetNode() != e.GetNode() {
		first = proto.CloneOf(first)
		first.Node = ""
	}
	return &metapb.EventGroup{
		First: first, Count: g.Count + 1, LastIndex: e.GetIndex(), LastTime: e.GetTime(),
		SeveralVolumes: g.SeveralVolumes || e.GetVolumeId() != g.First.GetVolumeId(),
	}
}

// Add adds the next event to a list of groups, which are in order of their first events. Like
// append, it may overwrite the list's array. It never modifies a group.
func Add(list []*metapb.EventGroup, e *metapb.Event) []*metapb.EventGroup {
	run := runBefore(list, e)
	switch {
	case len(run) == 1 && list[run[0]].Count > 1:
		list[run[0]] = Join(list[run[0]], e)
		return list
	case len(run) < BurstSize-1:
		return append(list, Single(e))
	}
	var burst *metapb.EventGroup
	for _, i := range slices.Backward(run) {
		burst, list[i] = Join(burst, list[i].First), nil
	}
	list[run[len(run)-1]] = Join(burst, e)
	return slices.DeleteFunc(list, func(g *metapb.EventGroup) bool { return g == nil })
}

// runBefore returns the positions of the entries that e continues, newest first: either one burst
// or any number of single events.
func runBefore(list []*metapb.EventGroup, e *metapb.Event) (run []int) {
	kind, next := KindOf(e), e.GetTime()
	for i, g := range slices.Backward(list) {
		if g.First.GetType() != kind.Type || KindOf(g.First) != kind {
			continue
		}
		if !Within(BurstGap, g.LastTime, next) || !Within(burstSpan, g.First.GetTime(), e.GetTime()) || g.Count > 1 && run != nil {
			break
		}
		run, next = append(run, i), g.First.GetTime()
		if g.Count > 1 {
			break
		}
	}
	return run
}

// Within reports whether two event times are at most d apart. Either may be the earlier one,
// because they may come from the clocks of different leaders.
func Within(d time.Duration, a, b int64) bool { return time.Duration(a-b).Abs() <= d }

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
