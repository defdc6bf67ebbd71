package metadata

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/eventlog"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// archivedPerTopic is how many events or groups the archive keeps of each topic.
const archivedPerTopic = 500

// topic is a part of the archive with its own bound.
type topic int

const (
	topicLoss topic = iota
	topicVolumes
	topicHardware
	topicCluster
	topics
)

// topicOf takes the level of the state, because a snapshot does not store the topics.
func topicOf(e *metapb.Event, level rules) topic {
	switch e.GetType() {
	case "BlocksUnverified":
		if level.archivesDoubtAsLoss() {
			return topicLoss
		}
	case BlocksLost, ReplicasDisagree, LossDeclared, replicaRolledBack, CacheEpochRaised, "BlocksOutvoted", "ExtentsLost":
		return topicLoss
	case ConsumerRegistered: // an autoscaler adds consumers all day
		return topicVolumes
	case CredentialRevoked:
		return topicCluster
	}
	switch {
	case e.GetVolumeId() != "":
		return topicVolumes
	case e.GetNode() != "" || e.GetDiskId() != "":
		return topicHardware
	}
	return topicCluster
}

// archive holds the events that have left the ring; see HISTORY.md. Views share its lists, so a
// list is replaced and never modified.
type archive [topics][]*metapb.EventGroup

func (a archive) with(e *metapb.Event, level rules) archive {
	t := topicOf(e, level)
	list := append(make([]*metapb.EventGroup, 0, len(a[t])+1), a[t]...)
	list = eventlog.Add(list, e)
	a[t] = list[max(0, len(list)-archivedPerTopic):]
	return a
}

// refiled returns the archive by the topics of another level.
func (a archive) refiled(level rules) (next archive) {
	for _, g := range slices.SortedFunc(slices.Values(a.groups()), func(g, h *metapb.EventGroup) int { return eventlog.Compare(g.First, h.First) }) {
		t := topicOf(g.First, level)
		next[t] = append(next[t][max(0, len(next[t])+1-archivedPerTopic):], g)
	}
	return next
}

func (a archive) groups() []*metapb.EventGroup { return slices.Concat(a[:]...) }

// History returns the retained events that match a request, oldest first, with bursts grouped. The
// caller must not modify the groups.
func (v *View) History(q *metapb.ListEventsRequest) []*metapb.EventGroup {
	return eventlog.Select(q, v.archive.groups(), v.events.kept)
}

func checkArchive(v *View) error {
	for _, list := range v.archive {
		if len(list) > archivedPerTopic {
			return broken("%d events of one topic are archived", len(list))
		}
		for i, g := range list {
			e := g.First
			switch {
			case !eventType(e.GetType()):
				return broken("archived event of index %d has type %q", e.GetIndex(), e.GetType())
			case g.Count != 1 && g.Count < eventlog.BurstSize:
				return broken("the archived group of index %d counts %d events", e.Index, g.Count)
			case g.LastIndex < e.Index || g.LastIndex > v.events.forgotten:
				return broken("an archived group spans indexes %d to %d, and the ring follows %d", e.Index, g.LastIndex, v.events.forgotten)
			case i > 0 && eventlog.Compare(list[i-1].First, e) >= 0:
				return broken("archived event %d of index %d is out of order", e.Ordinal, e.Index)
			}
		}
	}
	return nil
}
