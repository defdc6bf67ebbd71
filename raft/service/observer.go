package service

import (
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// observer gathers what the leader knows, as the input of a diagnosis.
type observer struct {
	*env
	meter diagnosis.Meter
}

// observe returns the input of a diagnosis, without the leader's work.
func (s *observer) observe(v *metadata.View) *diagnosis.Input {
	c := s.config
	return &diagnosis.Input{
		View: v, Nodes: &s.nodes.Observations, Now: s.clock(), Shares: s.leader.Exporters.Problems(), Surveys: c.Surveys(),
		DownAfter: c.DownAfter, RebuildAfter: c.RebuildAfter, ScrubInterval: c.ScrubInterval, CorruptionLimit: c.CorruptionLimit,
		Space: sync.OnceValue(func() *space.Account { return s.space.Last(v) }),
	}
}

func (s *observer) addPlan(in *diagnosis.Input) {
	in.Plan, _ = s.leader.Mover.CurrentPlan(in.View)
	in.Estimates = s.meter.Estimates()
}

func (s *observer) addInventory(in *diagnosis.Input) {
	if in.View.Epoch() > 0 { // only a recovered cluster has closed volumes
		inv, pending := s.leader.Recovery.Inventory(in.View)
		in.Inventory, in.UnlistedDisks = inv, len(pending)
	}
}

func (s *observer) volumeConditions(v *metadata.View, id block.VolumeID) []*metapb.Condition {
	in := s.observe(v)
	switch vol := v.Volume(id); { // the inventory and the plan cost time
	case vol.GetRecovery() != nil:
		s.addInventory(in)
	case !vol.GetSource().GetPending() && !vol.GetRevert().GetPending():
		s.addPlan(in)
	}
	return in.VolumeConditions(id, func() *metapb.Node {
		next, _ := s.leader.Selector.Successor(v, id, "", func(node string) bool { return s.nodes.ShownUp(v, node) })
		return next
	})
}

func (s *observer) measureProgress() {
	in := s.observe(s.store.view())
	in.Plan = s.leader.Mover.LastPlan()
	s.meter.Sample(in)
}

// roles returns each member's acknowledged Raft role, by name.
func (s *observer) roles() map[string]metapb.Node_Role {
	voters, learners := s.consensus.AcknowledgedMembers()
	roles := map[string]metapb.Node_Role{}
	for _, name := range learners {
		roles[name] = metapb.Node_LEARNER
	}
	for _, name := range voters {
		roles[name] = metapb.Node_VOTER
	}
	if leader, _ := s.consensus.Leader(); leader != "" {
		roles[leader] = metapb.Node_LEADER
	}
	return roles
}

// quorum describes the registered servers, and the removed ones that still vote because autopilot
// demotes one at a time. A server is Healthy if it is up, and Alive if it can also append.
func (s *observer) quorum(v *metadata.View) diagnosis.Quorum {
	q := diagnosis.Quorum{Standings: map[string]consensus.Standing{}}
	roles, leaving := s.roles(), leavingNodes(v)
	q.Voting, _ = s.consensus.Members()
	for _, n := range s.nodes.ShownNodes(v) {
		role, standing := roles[n.GetName()], s.consensus.Standing(n.GetName())
		q.Standings[n.GetName()] = standing
		up := n.GetUp() || role == metapb.Node_LEADER
		q.Electors = append(q.Electors, consensus.Elector{
			Name: n.GetName(), Rack: n.GetRack(), Healthy: up, Alive: up && standing.Sound(), Leaving: leaving[n.GetName()],
			Voter: role == metapb.Node_VOTER || role == metapb.Node_LEADER, Leader: role == metapb.Node_LEADER,
		})
	}
	for _, name := range slices.Sorted(maps.Keys(roles)) {
		if v.Node(name) == nil && roles[name] == metapb.Node_VOTER {
			q.Electors = append(q.Electors, consensus.Elector{Name: name, Voter: true})
		}
	}
	return q
}
