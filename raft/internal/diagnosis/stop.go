package diagnosis

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/redundancy"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Stop is the question whether a node's server may stop.
type Stop struct {
	Node    *metapb.Node
	Returns bool     // it comes back with its data
	Stopped []string // other nodes that count as down
}

// Permitted returns the nodes that may stop at any time, except one.
func Permitted(v *metadata.View, except string) (nodes []string) {
	for _, n := range v.Nodes() {
		if n.GetDeparture().GetPermitted() && n.GetName() != except {
			nodes = append(nodes, n.GetName())
		}
	}
	return nodes
}

// StopObstacle decides every planned stop: it returns why the server must keep running, or "". If
// only other nodes' permits are in the way, awaits is one of them. raft/metadata/DEPARTURES.md has
// the rules. The text has no counts, so it rarely changes.
func (in *Input) StopObstacle(s Stop, q Quorum) (obstacle, awaits string) {
	if obstacle = in.stopRisk(s, q); obstacle != "" {
		return obstacle + in.returnAdvice(s, q), ""
	}
	permitted := slices.DeleteFunc(Permitted(in.View, s.Node.GetName()), func(node string) bool { return !in.Nodes.Up(node) })
	s.Stopped = slices.Concat(s.Stopped, permitted)
	if len(permitted) == 0 || in.stopRisk(s, q) == "" {
		return "", ""
	}
	awaits = permitted[0]
	obstacle = "node " + awaits + " has the permission to stop first"
	if !in.View.Node(awaits).GetDeparture().GetKubernetes() {
		obstacle += "; if it will not, run `gabion node vacate " + text.ShellWord(awaits) + " --undo`"
	}
	return obstacle, awaits
}

// stopRisk is StopObstacle without the permits.
func (in *Input) stopRisk(s Stop, q Quorum) string {
	name := s.Node.GetName()
	if s.Returns && (len(in.View.Nodes()) == 1 || !in.Nodes.Up(name)) { // waiting would gain nothing
		return ""
	}
	remains := func(node string) bool {
		return node != name && !slices.Contains(s.Stopped, node) && in.Nodes.ConfirmedUp(node)
	}
	riskTo := func(guarded func(*metadata.View, *metapb.Volume) bool) redundancy.Risk {
		return redundancy.Without(in.View, guarded,
			func(d *metapb.Disk) bool { return d.GetNode() == name },
			func(d *metapb.Disk) bool { return remains(d.GetNode()) && in.Nodes.Dependable(in.View, d) })
	}
	risk := riskTo(query.Live)
	moving, progress := in.movesFrom(name)
	if s.Returns {
		risk.Last = slices.DeleteFunc(risk.Last, func(volume string) bool { return in.View.VolumeByName(volume).Wanted().GetReplicas() == 1 })
	}
	switch {
	case len(risk.Last) > 0:
		return "it has the last usable replica of " + someVolumes(risk.Last) + progress
	case len(risk.Second) > 0:
		return "another replica of " + someVolumes(risk.Second) + " is missing or out of sync; see `gabion status`"
	case !q.survives(name, remains):
		return "the metadata quorum needs its vote; see `gabion status`"
	case moving && s.Node.GetDeparture().GetStage() == metapb.Departure_LEAVING && in.Nodes.Up(name):
		return "it is leaving the cluster and still has replicas" + progress
	case s.Returns: // nobody uses a deleted volume meanwhile
		return ""
	}
	return in.deletedObstacle(name, riskTo(func(_ *metadata.View, vol *metapb.Volume) bool { return vol.GetDeletion() != nil }))
}

// deletedObstacle describes the risk that a node's stop is to deleted volumes. A last replica gives way
// only if the plan, which may be older than the departure, has tried to move it off that node.
func (in *Input) deletedObstacle(node string, risk redundancy.Risk) string {
	tried := func(p planner.Problem) bool {
		return p.Reason != metapb.Move_POLICY && query.Disk(in.View, p.Disk).GetNode() == node
	}
	names := slices.DeleteFunc(slices.Concat(risk.Last, risk.Second), func(name string) bool {
		id := query.ID(in.View.VolumeByName(name).GetId())
		return in.Plan.Stuck(id) && (slices.ContainsFunc(in.Plan.ByVolume[id], tried) || !slices.Contains(risk.Last, name))
	})
	if len(names) == 0 {
		return ""
	}
	vol, next := in.View.VolumeByName(names[0]), "see `gabion rebalance`"
	problems := in.Plan.ByVolume[query.ID(vol.GetId())]
	if i := slices.IndexFunc(problems, func(p planner.Problem) bool { return p.Awaits }); i >= 0 {
		next = in.quote(problems[i].Remedy)
	} else if in.View.Rebalance().GetPaused() {
		next = strings.TrimSuffix(remedy.MovesPaused, ".")
	}
	return "too few other nodes have the deleted volume " + text.Quote(vol.GetDeletion().GetName()) + " yet: " + next + "; " + remedy.Purge(vol.GetId())
}

// returnAdvice continues an obstacle that a maintenance would remove.
func (in *Input) returnAdvice(s Stop, q Quorum) string {
	s.Returns = true
	departure := s.Node.GetDeparture()
	if departure.GetStage() > metapb.Departure_STOPPING || in.stopRisk(s, q) != "" {
		return ""
	}
	wait := " --wait"
	if departure.GetKubernetes() {
		wait = ""
	}
	return ". If the node will return with its disks, run `gabion maintenance start " + text.ShellWord(s.Node.GetName()) + wait + "`"
}

// startAdvice says how to bring back the server of a node that is down.
func startAdvice(n *metapb.Node) string {
	switch departure := n.GetDeparture(); {
	case !departure.GetKubernetes():
		return "Start `gabion server` on it, or check its log and network."
	case departure.GetStage() == metapb.Departure_STOPPING:
		return "If Kubernetes has cordoned it, run `kubectl uncordon " + text.ShellWord(n.GetName()) + "` when the work is done. Otherwise check its server pod."
	case departure.GetStage() == metapb.Departure_LEAVING:
		return relabelAdvice
	}
	return "Check the machine and its server pod."
}

const relabelAdvice = "If it should stay, give its Node the labels of the chart value server.nodeSelector again."

// movesFrom reports whether data is due to leave a node, and describes that as the end of a sentence.
func (in *Input) movesFrom(node string) (moving bool, progress string) {
	leaves := func(disk string, reason metapb.Move_Reason) bool {
		return reason == metapb.Move_DRAIN && query.Disk(in.View, disk).GetNode() == node
	}
	moving = slices.ContainsFunc(slices.Concat(in.Plan.Active, in.Plan.Queued), func(w planner.Work) bool { return leaves(w.From, w.Reason) })
	blocked := slices.IndexFunc(in.Plan.Blocked, func(p planner.Problem) bool {
		return leaves(p.Disk, p.Reason) && !in.View.Reclaimable(p.Volume)
	})
	switch {
	case moving && in.View.Rebalance().GetPaused():
		return true, "; moves are paused: run `gabion rebalance resume`"
	case moving:
		return true, "; the data is moving to other nodes: see `gabion rebalance`"
	case blocked >= 0:
		return false, ". " + strings.TrimSuffix(in.Plan.Blocked[blocked].Advice(), ".")
	}
	return false, ""
}

// vacateConditions lists the running nodes whose announced stop cannot become safe, or may be
// unintended. Its other obstacles pass, or have causes of their own.
func (d *diagnoser) vacateConditions() (list []*metapb.Condition) {
	const stuck = "The node cannot be vacated. "
	report := func(node, problem, advice string) *cause {
		c := d.ofNode(vacating, node)
		if c.problem == "" {
			list = append(list, d.named(condition(metapb.Condition_WARNING, "node "+node, problem, advice)))
			c.explains(list[len(list)-1])
		}
		return c
	}
	nodes := d.View.Nodes()
	for _, p := range d.Plan.Blocked {
		if len(nodes) == 1 && nodes[0].GetDeparture().GetKubernetes() { // the missing label is the cause
			break
		}
		disk, vol := d.disks[p.Disk], d.View.Volume(p.Volume)
		departs := vol != nil && d.View.Node(disk.GetNode()).GetDeparture().Displaces(vol.Wanted())
		if departs && p.Reason == metapb.Move_DRAIN && !disk.GetDrained() && d.reachable(p.Disk) && query.Live(d.View, vol) {
			report(disk.GetNode(), stuck+p.Cause, p.Advice()).affects(vol, false)
		}
	}
	for _, n := range nodes {
		switch departure := n.GetDeparture(); {
		case departure.GetKubernetes() && departure.GetStage() == metapb.Departure_LEAVING && d.Nodes.Up(n.GetName()):
			report(n.GetName(), "The node is leaving: Kubernetes is replacing it, or it has lost its storage label.", relabelAdvice)
		case len(nodes) == 1 && departure.GetStage() != metapb.Departure_STAGE_UNSPECIFIED && !departure.GetReturns():
			report(n.GetName(), stuck+"It is the cluster's only server.", "Start another server with --join, or keep this one in service.")
		}
	}
	return list
}

// survives reports whether a majority of the voters works without a node. A server that is being
// promoted or demoted enlarges the quorum, but does not count as working.
func (q Quorum) survives(node string, remains func(string) bool) bool {
	voters, working, votes := 0, 0, false
	for _, e := range q.Electors {
		if !q.votes(e) {
			continue
		}
		voters++
		votes = votes || e.Name == node
		if e.Voter && slices.Contains(q.Voting, e.Name) && e.Alive && remains(e.Name) {
			working++
		}
	}
	return !votes || 2*working > voters
}

func someVolumes(names []string) string {
	if len(names) > 1 {
		return "volume " + text.Quote(names[0]) + " and others"
	}
	return "volume " + text.Quote(names[0])
}
