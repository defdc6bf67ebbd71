package consensus

import (
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

// The keys of a server's metadata in autopilot.
const (
	metaRack    = "rack"
	metaLeaving = "leaving"
)

// promoter passes the choice of voters to autopilot: at most one step per round, and only from a
// survey that includes the previous step.
type promoter struct {
	*autopilot.StablePromoter // stateless; it lets every server vote

	stable     time.Duration
	members    func() []hraft.Server // of Raft's latest configuration
	registered func() int            // the number of servers, including those that are no members yet
}

// current reports whether a survey has the present voters. The library surveys and decides on
// separate timers, so two rounds could otherwise each demote one of the same four voters.
func (p promoter) current(s *autopilot.State) bool {
	for _, m := range p.members() {
		seen := s.Servers[m.ID]
		if votes := seen != nil && seen.HasVotingRights(); votes != (m.Suffrage == hraft.Voter) {
			return false
		}
	}
	return true
}

// CalculatePromotionsAndDemotions implements autopilot.Promoter.
func (p promoter) CalculatePromotionsAndDemotions(_ *autopilot.Config, s *autopilot.State) (changes autopilot.RaftChanges) {
	if !p.current(s) {
		return changes
	}
	list, servers := p.electors(s, time.Now())
	to := electorate(list, servers)
	next, ok := nextStep(list, to)
	switch id := hraft.ServerID(next.name); {
	case !ok:
		changes.Leader = hraft.ServerID(nextLeader(list, to))
	case next.promote:
		changes.Promotions = []hraft.ServerID{id}
		// Two voters tolerate no failure, so promote the third in the same round.
		if then, ok := nextStep(apply(list, next), to); ok && then.promote {
			changes.Promotions = append(changes.Promotions, hraft.ServerID(then.name))
		}
	case !p.awaitsThirdVoter(list):
		changes.Demotions = []hraft.ServerID{id}
	}
	return changes
}

// awaitsThirdVoter reports whether two voters should both stay, because the cluster has a third
// server. A single voter would commit entries that only its own disk holds.
func (p promoter) awaitsThirdVoter(electors []Elector) bool {
	departs := func(e Elector) bool { return e.Voter && (e.Leaving || !e.Alive) }
	return LossesOf(electors).Voters == 2 && wanted(p.registered()) > 1 && !slices.ContainsFunc(electors, departs)
}

// electors are the members; servers is how many of them are registered.
func (p promoter) electors(s *autopilot.State, now time.Time) (list []Elector, servers int) {
	for id, server := range s.Servers {
		health, registered := server.Health, server.Server.NodeStatus != autopilot.NodeLeft
		lasts := now.Sub(health.StableSince) >= p.stable
		list = append(list, Elector{
			Name: string(id), Rack: server.Server.Meta[metaRack], Leaving: server.Server.Meta[metaLeaving] != "",
			Voter: server.HasVotingRights(), Leader: server.State == autopilot.RaftLeader,
			Alive: registered && (health.Healthy || !lasts), Fit: registered && health.Healthy && lasts, Healthy: registered && health.Healthy,
		})
		if registered {
			servers++
		}
	}
	return list, servers
}

// FilterFailedServerRemovals implements autopilot.Promoter. Dead servers are never removed, and an
// unregistered voter is demoted first.
func (p promoter) FilterFailedServerRemovals(_ *autopilot.Config, _ *autopilot.State, failed *autopilot.FailedServers) *autopilot.FailedServers {
	return &autopilot.FailedServers{StaleNonVoters: failed.StaleNonVoters}
}
