// Package redundancy finds the volumes that cannot spare some disks. It is pure.
package redundancy

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Risk names volumes, with snapshots after the others. A volume is in at most one list.
type Risk struct {
	Last   []string // would have an extent group without a usable in-sync replica
	Second []string // would have one that lacks two replicas of its policy
}

// Without returns the risk of losing the disks for which taken is true, to the volumes that are
// guarded. Replicas on other disks count only if usable is true. Losing a replica that is out of sync
// is no risk.
func Without(v *metadata.View, guarded func(*metadata.View, *metapb.Volume) bool, taken, usable func(*metapb.Disk) bool) (risk Risk) {
	lost, kept := map[string]bool{}, map[string]bool{}
	for _, d := range v.Disks() {
		lost[d.GetId()], kept[d.GetId()] = taken(d), !taken(d) && usable(d)
	}
	affected := v.Select(metadata.Position{}, 0, func(vol *metapb.Volume) bool {
		return slices.ContainsFunc(v.ReplicaRecords(query.ID(vol.GetId())), func(m *metapb.Replica) bool { return lost[m.GetDiskId()] }) && guarded(v, vol)
	})
	slices.SortStableFunc(affected, func(a, b *metapb.Volume) int { return query.TrueFirst(!a.GetSnapshot(), !b.GetSnapshot()) })
	for _, vol := range affected {
		wanted := int(vol.Wanted().GetReplicas())
		switch left := fewestLeft(v.Layout(query.ID(vol.GetId())), lost, kept); {
		case left == 0:
			risk.Last = append(risk.Last, vol.GetName())
		case left < wanted-1:
			risk.Second = append(risk.Second, vol.GetName())
		}
	}
	return risk
}

// fewestLeft returns the fewest replicas that remain of any extent group that loses one.
func fewestLeft(l metadata.Layout, lost, kept map[string]bool) int {
	loses, remains := map[string]bool{}, map[string]bool{}
	for _, m := range l.Replicas {
		if id := m.GetDiskId(); m.GetState() == metapb.Replica_IN {
			loses[id], remains[id] = lost[id], kept[id] && !m.GetRolledBack()
		}
	}
	fewest := int(l.Volume.Wanted().GetReplicas())
	for _, set := range l.Sets {
		if slices.ContainsFunc(set.Disks, func(id string) bool { return loses[id] }) {
			fewest = min(fewest, len(slices.DeleteFunc(set.Disks, func(id string) bool { return !remains[id] })))
		}
	}
	return fewest
}
