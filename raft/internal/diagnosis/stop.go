package diagnosis

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/redundancy"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// StopObstacle returns why a node's server must keep running, or "". The stopped nodes count as
// down. raft/metadata/DEPARTURES.md has the rules. The text has no counts, so it rarely changes.
func (in *Input) StopObstacle(n *metapb.Node, stopped []string, q Quorum) string {
	remains := func(node string) bool {
		return node != n.GetName() && !slices.Contains(stopped, node) && in.Nodes.ConfirmedUp(node)
	}
	risk := redundancy.Without(in.View,
		func(d *metapb.Disk) bool { return d.GetNode() == n.GetName() },
		func(d *metapb.Disk) bool { return remains(d.GetNode()) && in.Nodes.Dependable(in.View, d) })
	moving, progress := in.movesFrom(n.GetName())
	switch {
	case risk.Last != nil:
		return "it has the last usable replica of " + someVolumes(risk.Last) + progress
	case risk.Second != nil:
		return "another replica of " + someVolumes(risk.Second) + " is missing or out of sync; see `gabion status`"
	case !q.survives(n.GetName(), remains):
		return "the metadata quorum needs its vote; see `gabion status`"
	case moving && n.GetDeparture().GetStage() == metapb.Departure_LEAVING && in.Nodes.Up(n.GetName()):
		return "it is leaving the cluster and still has replicas" + progress
	}
	return ""
}

// movesFrom reports whether data is due to leave a node, and describes that as the end of a sentence.
func (in *Input) movesFrom(node string) (moving bool, progress string) {
	leaves := func(disk string, reason metapb.Move_Reason) bool {
		return reason == metapb.Move_DRAIN && query.Disk(in.View, disk).GetNode() == node
	}
	moving = slices.ContainsFunc(slices.Concat(in.Plan.Active, in.Plan.Queued), func(w planner.Work) bool { return leaves(w.From, w.Reason) })
	blocked := slices.IndexFunc(in.Plan.Blocked, func(p planner.Problem) bool {
		return leaves(p.Disk, p.Reason) && !query.Yields(in.View, p.Volume)
	})
	switch {
	case moving && in.View.Rebalance().GetPaused():
		return true, "; moves are paused: run `gabion rebalance resume`"
	case moving:
		return true, "; the data is moving to other nodes: see `gabion rebalance`"
	case blocked >= 0:
		return false, ". " + strings.TrimSuffix(in.Plan.Blocked[blocked].Remedy, ".")
	case in.View.Level() < metadata.LevelReplacement:
		return false, "; one-replica volumes move only when all older servers are upgraded or removed: see `gabion status`"
	}
	return false, ""
}

// vacateConditions lists the running nodes whose announced stop cannot become safe. Its other
// obstacles pass, or have causes of their own.
func (d *diagnoser) vacateConditions() (list []*metapb.Condition) {
	report := func(node, problem, remedy string) *cause {
		c := d.ofNode(vacating, node)
		if c.problem == "" {
			list = append(list, d.named(condition(metapb.Condition_WARNING, "node "+node, "The node cannot be vacated. "+problem, remedy)))
			c.explains(list[len(list)-1])
		}
		return c
	}
	for _, p := range d.Plan.Blocked {
		disk, vol := d.disks[p.Disk], d.View.Volume(p.Volume)
		departs := vol != nil && d.View.Node(disk.GetNode()).GetDeparture().Displaces(vol.Wanted())
		if departs && p.Reason == metapb.Move_DRAIN && !disk.GetDrained() && d.reachable(p.Disk) && query.Live(d.View, vol) {
			report(disk.GetNode(), p.Cause, p.Remedy).affects(vol, false)
		}
	}
	if nodes := d.View.Nodes(); len(nodes) == 1 && nodes[0].GetDeparture().GetStage() != metapb.Departure_STAGE_UNSPECIFIED {
		report(nodes[0].GetName(), "It is the cluster's only server.", "Start another server with --join, or keep this one in service.")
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
