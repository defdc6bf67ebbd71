package service

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// leavingNodes returns the nodes that should give up their votes: those whose disks are all
// drained, and cordoned ones without disks.
func leavingNodes(v *metadata.View) map[string]bool {
	leaving, equipped := map[string]bool{}, map[string]bool{}
	for _, n := range v.Nodes() {
		leaving[n.GetName()] = n.GetCordoned()
	}
	for _, d := range v.Disks() {
		if node := d.GetNode(); node != "" && !d.GetRemoved() {
			leaving[node] = d.GetDrained() && (leaving[node] || !equipped[node])
			equipped[node] = true
		}
	}
	return leaving
}

// drainDiskless cordons a node that has no disk to mark as drained, so that it gives up its vote.
func (s *Service) drainDiskless(ctx context.Context, v *metadata.View, in *metapb.DrainRequest) error {
	hasDisk := slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return d.GetNode() == in.GetNode() && !d.GetRemoved() })
	if in.GetNode() == "" || hasDisk || v.Level() < metadata.LevelPlanner {
		return nil
	}
	c := &metapb.CordonNode{Name: in.GetNode(), Cordoned: !in.GetUndo()}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: c}})
	return err
}

// standings returns the standing of each node that has a problem or is needed for the quorum.
func (s *Service) standings(v *metadata.View) map[string]*metapb.Standing {
	all, electors := map[string]*metapb.Standing{}, s.electors(v)
	losses := consensus.LossesOf(electors)
	spare := losses.Servers
	heir := slices.ContainsFunc(electors, func(e consensus.Elector) bool {
		return e.Alive && !e.Leaving && (!e.Voter || losses.Voters < 3 || len(electors) < 3)
	})
	stalled := map[string]string{}
	for _, d := range s.nodes.disks(v) {
		if d.Stalled() && !d.GetLost() && !d.GetDrained() {
			stalled[d.GetNode()] = fmt.Sprintf("its disk at %s is impaired: %s", d.GetPath(), impairmentProblem(d))
		}
	}
	for _, e := range electors {
		out := &metapb.Standing{Problem: stalled[e.Name]}
		if x := s.consensus.Standing(e.Name); e.Healthy && x.Problem != "" {
			out.Problem = x.Problem
		} else if e.Healthy && x.Lag != "" {
			out.Problem = "it does not keep up with the metadata log: " + x.Lag
		}
		switch {
		case !e.Voter || !e.Leader && !e.Alive || spare > 0:
		case e.Leaving && heir && spare == 0:
			out.Vote = metapb.Standing_MOVING
		default:
			out.Vote = metapb.Standing_NEEDED
		}
		if out.GetProblem() != "" || out.GetVote() != metapb.Standing_VOTE_UNSPECIFIED {
			all[e.Name] = out
		}
	}
	return all
}

// storageConditions reports the servers that are up and cannot append to their Raft log, or soon
// may not.
func (s *Service) storageConditions(d *diagnosis, electors []consensus.Elector) (list []*metapb.Condition) {
	for _, e := range electors {
		if e.Healthy {
			list = append(list, d.standing(e.Name, s.consensus.Standing(e.Name), e.Voter)...)
		}
	}
	return list
}

// standing returns the condition of one server's log, if any.
func (d *diagnosis) standing(node string, x consensus.Standing, voter bool) []*metapb.Condition {
	kind, object, effect := dataDirectory, "node "+node, " It cannot become a voter meanwhile."
	if voter {
		effect = " Its vote does not count towards the fault tolerance."
	}
	var c *metapb.Condition
	switch {
	case x.Problem != "":
		c = condition(metapb.Condition_ERROR, object, fmt.Sprintf("The server's %s.%s", x.Problem, effect),
			"If --data is full, free space on its file system; if it hangs or fails, check its device and the kernel log. The server then catches up by itself.")
	case x.Lag != "":
		kind, c = voterBehind, condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("The server does not keep up with the metadata log: %s.%s", x.Lag, effect),
			"It catches up by itself. If this lasts, check its log, the disk of its --data, and that the leader can reach its --raft-port.")
	case x.Warning != "":
		c = condition(metapb.Condition_WARNING, object, fmt.Sprintf("The server's %s.", x.Warning),
			"Free space on the file system of --data before the server can no longer store metadata.")
	default:
		return nil
	}
	d.cause(kind, object).explains(c)
	return []*metapb.Condition{c}
}

// quorumConditions describes the fault tolerance, and returns the conditions of the quorum.
func (s *Service) quorumConditions(d *diagnosis) (endurance string, list []*metapb.Condition) {
	electors := s.electors(d.view)
	list = s.storageConditions(d, electors)
	endurance, wrong := faultTolerance(electors)
	if wrong == nil {
		return endurance, list
	}
	if len(behindVoters(electors)) == 0 || len(downVoters(electors)) > 0 { // otherwise list explains it
		d.traceQuorum(wrong, missedVoters(electors))
	}
	return endurance, append(list, wrong)
}

// leaderlessConditions are those of a status that no leader confirms.
func (s *Service) leaderlessConditions(d *diagnosis, err error) []*metapb.Condition {
	voters, _ := s.consensus.Members()
	own := s.consensus.Name()
	return slices.Concat(
		d.each(noQuorum, condition(metapb.Condition_ERROR, "metadata",
			fmt.Sprintf("No leader confirms this status, so it may be out of date (%v).", err),
			"Check that a majority of the voters are running, can reach each other and can write to --data. "+
				"Meanwhile an open volume serves I/O only while all its in-sync replicas are reachable and it needs no new space; other I/O waits.")),
		d.standing(own, s.consensus.Standing(own), slices.Contains(voters, own)))
}
