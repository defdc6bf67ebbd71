package query

import (
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// AwaitsServer reports whether a node was readmitted, and its new server has yet to join.
func AwaitsServer(n *metapb.Node) bool {
	return n.GetReadmission().GetStage() == metapb.Readmission_AWAITS_SERVER
}

// MaintenanceLeft returns how long the rebuilds of a node's disks stay postponed, by its own
// maintenance or the cluster's, or 0.
func MaintenanceLeft(v *metadata.View, node string, now time.Time) time.Duration {
	until := max(v.Node(node).GetMaintenanceUntil(), v.Settings().GetMaintenanceUntil())
	if until == 0 {
		return 0
	}
	return max(time.Unix(0, until).Sub(now), 0)
}

// RebuildDelay returns how long a disk may be unavailable before its rebuild. That is longer than
// usual while its node reboots.
func RebuildDelay(v *metadata.View, d *metapb.Disk, usual time.Duration) time.Duration {
	return max(usual, time.Duration(v.Node(d.LastNode()).GetDeparture().GetAbsence()))
}

// RebuildPostponed is like MaintenanceLeft for one disk, even if its node has started without it.
func RebuildPostponed(v *metadata.View, d *metapb.Disk, now time.Time) time.Duration {
	return MaintenanceLeft(v, d.LastNode(), now)
}

// SettleTime is how long primaries may take to reconnect to a restarted server, and to mark out its
// replicas that missed or lost writes.
const SettleTime = 15 * time.Second

// Settling returns the rest of SettleTime for each node whose server has just started. The events
// date the starts, so a new leader knows them too. Without attachments no replica can miss a write.
func Settling(v *metadata.View, now time.Time) map[string]time.Duration {
	left := map[string]time.Duration{}
	if v.AttachmentCount() == 0 {
		return left
	}
	for _, start := range v.History(&metapb.ListEventsRequest{Types: []string{metadata.NodeRegistered}, Raw: true}) {
		if age := now.Sub(time.Unix(0, start.GetFirst().GetTime())); age >= 0 && age < SettleTime {
			left[start.GetFirst().GetNode()] = SettleTime - age
		}
	}
	return left
}
