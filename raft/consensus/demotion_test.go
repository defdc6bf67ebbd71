package consensus

import (
	"testing"

	hraft "github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

func TestDemotionNeedsACurrentSurvey(t *testing.T) {
	voter, nonVoter := &autopilot.ServerState{State: autopilot.RaftVoter}, &autopilot.ServerState{State: autopilot.RaftNonVoter}
	for name, c := range map[string]struct {
		surveyed *autopilot.ServerState
		now      hraft.ServerSuffrage
		current  bool
	}{
		"still a voter":   {voter, hraft.Voter, true},
		"demoted since":   {voter, hraft.Nonvoter, false},
		"promoted since":  {nonVoter, hraft.Voter, false},
		"a new non-voter": {nil, hraft.Nonvoter, true},
	} {
		p := promoter{members: func() []hraft.Server { return []hraft.Server{{ID: "n", Suffrage: c.now}} }}
		if got := p.current(&autopilot.State{Servers: map[hraft.ServerID]*autopilot.ServerState{"n": c.surveyed}}); got != c.current {
			t.Errorf("%s: the survey is current: %t", name, got)
		}
	}
}

func TestDemotionOfOneOfTwoVoters(t *testing.T) {
	voter := Elector{Voter: true, Alive: true}
	for name, c := range map[string]struct {
		electors   []Elector
		registered int
		waits      bool
	}{
		"the third server is down": {[]Elector{voter, voter, {}}, 3, true},
		"there is no third server": {[]Elector{voter, voter}, 2, false},
		"one is leaving":           {[]Elector{voter, {Voter: true, Alive: true, Leaving: true}}, 3, false},
		"one is dead":              {[]Elector{voter, {Voter: true}}, 3, false},
		"there are four voters":    {[]Elector{voter, voter, voter, voter}, 4, false},
	} {
		if got := (promoter{registered: func() int { return c.registered }}).awaitsThirdVoter(c.electors); got != c.waits {
			t.Errorf("%s: the demotion waits: %t", name, got)
		}
	}
}

// The voters a to d should become a to c. Server e has no vote.
func TestDemotionKeepsTheQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		change  func([]Elector)
		demotes bool
	}{
		"all are healthy":             {func([]Elector) {}, true},
		"five tolerate more failures": {func(e []Elector) { e[4].Voter = true }, false},
		"one has just failed":         {func(e []Elector) { e[1].Healthy = false }, true},
		"two have just failed":        {func(e []Elector) { e[1].Healthy, e[2].Healthy = false, false }, false},
	} {
		var electors []Elector
		for _, server := range []string{"a", "b", "c", "d", "e"} {
			electors = append(electors, Elector{Name: server, Rack: server, Leader: server == "a", Voter: server != "e", Alive: true, Fit: true, Healthy: true})
		}
		c.change(electors)
		if next, ok := nextStep(electors, []string{"a", "b", "c"}); ok != c.demotes {
			t.Errorf("%s: got %+v, %t", name, next, ok)
		}
	}
}
