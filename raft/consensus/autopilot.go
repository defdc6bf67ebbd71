package consensus

import (
	"context"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

// Application supplies information about servers that Raft lacks. Only the leader calls it, from
// several goroutines.
type Application interface {
	// Servers returns all registered servers.
	Servers() []Server
	// Progress asks the named server for its replication progress.
	Progress(ctx context.Context, name string) (Progress, error)
}

// Server is a registered server.
type Server struct {
	Name    string
	Rack    string
	Address string // of its raft port
	Alive   bool   // sent a heartbeat recently
	Leaving bool   // is about to be removed or keeps failing, so another server should take its vote
}

// Progress is a server's own report of its replication progress.
type Progress struct {
	LastContact         time.Duration // since it heard the leader; negative: never
	LastTerm, LastIndex uint64        // of its log
	// Problem says why its data directory is hung, full, failing or outdated, and Warning why it is
	// nearly full. Each is a clause that starts with "--data", or empty.
	Problem, Warning string
}

// Progress returns this node's replication progress.
func (n *Node) Progress() Progress {
	p := Progress{LastContact: -1, LastIndex: n.raft.LastIndex(), Problem: n.storageProblem(time.Now()), Warning: n.storageWarning()}
	p.LastTerm, _ = strconv.ParseUint(n.raft.Stats()["last_log_term"], 10, 64)
	if at := n.raft.LastContact(); !at.IsZero() {
		p.LastContact = time.Since(at)
	}
	if n.raft.State() == hraft.Leader {
		p.LastContact = 0
	}
	return p
}

// Pilot manages the Raft configuration whenever this node leads, until ctx ends: it adds registered
// servers, removes others and chooses the voters. It must return before Close is called.
func (n *Node) Pilot(ctx context.Context, app Application) {
	for {
		state, changed := n.Leadership()
		if state.Leads {
			n.pilotTerm(ctx, app, state)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		case <-n.lifetime.Done():
			return
		}
	}
}

// pilotTerm runs autopilot for one term.
func (n *Node) pilotTerm(ctx context.Context, app Application, term Leadership) {
	t := n.config.Timing
	p := &pilot{node: n, app: app, previous: &autopilot.State{}}
	votes := promoter{stable: t.Stable, members: func() []hraft.Server { return n.raft.GetConfiguration().Configuration().Servers }}
	votes.registered = func() int { return len(app.Servers()) }
	auto := autopilot.New(piloted{n.raft, n}, p, autopilot.WithPromoter(votes), autopilot.WithLogger(newLogger(n.config.Log, "autopilot")),
		autopilot.WithUpdateInterval(t.Survey), autopilot.WithReconcileInterval(t.Survey))
	auto.Start(ctx)
	defer n.survey.Store(nil)
	defer func() { <-auto.Stop() }()
	tick := time.NewTicker(t.Survey)
	defer tick.Stop()
	for {
		n.abdicateIfUnsound(ctx)
		p.admit(ctx)
		state, changed := n.Leadership()
		if state != term {
			return
		}
		select {
		case <-tick.C:
		case <-changed:
		case <-ctx.Done():
			return
		case <-n.lifetime.Done():
			return
		}
	}
}

// pilot implements autopilot.ApplicationIntegration.
type pilot struct {
	node     *Node
	app      Application
	previous *autopilot.State // the last survey; only NotifyState uses it
}

// admit adds servers that an earlier leader registered but did not add, and corrects addresses.
func (p *pilot) admit(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, acceptance)
	defer cancel()
	list, at := p.app.Servers(), map[string]int{}
	for _, s := range list {
		at[s.Address]++
	}
	for _, s := range list {
		if s.Address == "" || at[s.Address] > 1 { // shared address: wait for the server that moved to register
			continue
		}
		if err := p.node.Admit(ctx, s.Name, s.Address); err != nil && ctx.Err() == nil {
			p.node.log.Log(ctx, failureLevel(err), "cannot add a registered server to the raft configuration; will retry",
				"node", s.Name, "address", s.Address, "err", err)
		}
	}
}

// AutopilotConfig implements autopilot.ApplicationIntegration.
func (p *pilot) AutopilotConfig() *autopilot.Config {
	t := p.node.config.Timing
	return &autopilot.Config{
		CleanupDeadServers:      true, // of those whose registration is gone: see promoter
		LastContactThreshold:    4 * t.Election,
		MaxTrailingLogs:         maxTrailing,
		ServerStabilizationTime: t.Stable,
	}
}

// NotifyState implements autopilot.ApplicationIntegration. It dates each change of health, because
// raft-autopilot 0.3.0 compares a server's new health with itself and never renews StableSince: one
// missed survey would make a voter dead. The library holds the survey's lock during this call.
func (p *pilot) NotifyState(survey *autopilot.State) {
	for id, server := range survey.Servers {
		if before := p.previous.Servers[id]; before != nil && before.Health.Healthy != server.Health.Healthy {
			server.Health.StableSince = time.Now()
		}
	}
	p.previous = survey
}

// KnownServers implements autopilot.ApplicationIntegration.
func (p *pilot) KnownServers() map[hraft.ServerID]*autopilot.Server {
	known := map[hraft.ServerID]*autopilot.Server{}
	for _, s := range p.app.Servers() {
		id := hraft.ServerID(s.Name)
		status := autopilot.NodeFailed
		if s.Alive || s.Name == p.node.config.Node {
			status = autopilot.NodeAlive
		}
		known[id] = &autopilot.Server{
			ID: id, Name: s.Name, Address: hraft.ServerAddress(s.Address), NodeStatus: status, NodeType: autopilot.NodeVoter,
			RaftVersion: int(hraft.ProtocolVersionMax), IsLeader: s.Name == p.node.config.Node, Meta: map[string]string{metaRack: s.Rack},
		}
		if s.Leaving || s.Name == p.node.config.Node && p.node.storageFull() && !p.node.logs.starved.Load() {
			known[id].Meta[metaLeaving] = "true"
		}
	}
	return known
}

// FetchServerStats implements autopilot.ApplicationIntegration. A server that times out is reported
// as unhealthy; otherwise the library would reuse its previous answer. So is one that cannot append.
func (p *pilot) FetchServerStats(ctx context.Context, servers map[hraft.ServerID]*autopilot.Server) map[hraft.ServerID]*autopilot.ServerStats {
	stats := make(map[hraft.ServerID]*autopilot.ServerStats, len(servers))
	answers := make(map[string]Progress, len(servers))
	var mu sync.Mutex
	var wait sync.WaitGroup
	for id, s := range servers {
		wait.Go(func() {
			said, err := p.ask(ctx, s.Name)
			if err != nil || s.Name != p.node.config.Node && (said.Problem != "" || p.node.Standing(s.Name).Lag != "") {
				said.LastContact = math.MaxInt64
			}
			mu.Lock()
			defer mu.Unlock()
			stats[id] = &autopilot.ServerStats{LastContact: said.LastContact, LastTerm: said.LastTerm, LastIndex: said.LastIndex}
			if err == nil {
				answers[s.Name] = said
			}
		})
	}
	wait.Wait()
	p.node.survey.Store(&answers)
	return stats
}

func (p *pilot) ask(ctx context.Context, name string) (Progress, error) {
	if name == p.node.config.Node {
		return p.node.Progress(), nil
	}
	return p.app.Progress(ctx, name)
}

// RemoveFailedServer implements autopilot.ApplicationIntegration. It does nothing: registered
// servers remain members.
func (p *pilot) RemoveFailedServer(*autopilot.Server) {}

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
