package diagnosis

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file makes a dead node one condition of a volume, although the failure detector, the
// volume's map and its primary each tell of it.

// primaryOutage returns the condition of a volume whose primary is down, or nil.
func (in *Input) primaryOutage(vol *metapb.Volume, node string, successor func() *metapb.Node) *metapb.Condition {
	if node == "" || in.Nodes.ShownUp(in.View, node) {
		return nil
	}
	problem := fmt.Sprintf("Its primary, node %s, is down: it has sent no heartbeat for %s.", node, in.silence(node))
	if next := successor(); next != nil {
		return volumeCondition(metapb.Condition_WARNING, vol, problem,
			fmt.Sprintf("Node %s or another node takes over as soon as a client uses the volume.", next.GetName()))
	}
	return volumeCondition(metapb.Condition_ERROR, vol, problem+" I/O is blocked.",
		startAdvice(in.View.Node(node))+" I/O resumes automatically when it returns.")
}

// replicaConditions lists the problems of a volume's disks and nodes; some are nil. An outage that
// has degraded the volume becomes part of that condition.
func (in *Input) replicaConditions(vol *metapb.Volume, ofPrimary *metapb.Condition) (list []*metapb.Condition) {
	id, degraded := query.ID(vol.GetId()), in.degradation(vol)
	replicas, primary := in.View.Replicas(id), in.View.Grant(id).GetNode()
	noneOut := !slices.ContainsFunc(replicas, func(m *metapb.Replica) bool { return m.GetState() == metapb.Replica_OUT })
	seen := map[string]bool{}
	for _, m := range replicas {
		if d := in.Nodes.Latest(query.Disk(in.View, m.GetDiskId())); d != nil {
			list = append(list, in.addCulprit(in.stateCondition(d), d), in.progressCondition(d))
		}
		node := in.downNode(m)
		switch degrades := degraded != nil && (noneOut || m.GetState() == metapb.Replica_OUT); {
		case node == "" || seen[node]:
		case degrades && node == primary && ofPrimary != nil:
			degraded.Severity = max(degraded.Severity, ofPrimary.Severity)
			degraded.Problem += " " + ofPrimary.Problem
			degraded.Remedy += " " + ofPrimary.Remedy
			ofPrimary = nil
		case degrades:
			degraded.Problem += fmt.Sprintf(" Node %s is down.", node)
		case node != primary:
			list = append(list, condition(metapb.Condition_ERROR, "node "+node,
				fmt.Sprintf("The node is down, so the volume's replica on disk %s is unreachable.", in.diskName(m.GetDiskId())),
				startAdvice(in.View.Node(node))))
		}
		seen[node] = true
	}
	return append(slices.Insert(list, 0, ofPrimary), degraded)
}

// downNode returns the node of a replica if it is down, and otherwise "".
func (in *Input) downNode(m *metapb.Replica) string {
	if node := query.Disk(in.View, m.GetDiskId()).GetNode(); node != "" && !in.Nodes.ShownUp(in.View, node) {
		return node
	}
	return ""
}

// repeatsOutage reports whether a primary warns of a replica that is out, on a node or a disk that
// the leader knows to be dead.
func (in *Input) repeatsOutage(id block.VolumeID, report *metapb.Condition) bool {
	return report.GetSeverity() == metapb.Condition_WARNING && slices.ContainsFunc(in.View.Replicas(id), func(m *metapb.Replica) bool {
		dead := in.downNode(m) != "" || in.Nodes.Failed(in.View, m.GetDiskId())
		return dead && m.GetState() == metapb.Replica_OUT && strings.Contains(report.GetProblem(), m.GetDiskId())
	})
}
