package service

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/barrier"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// initLeader creates the units that RPC handlers share with the leader's loops.
func (s *Service) initLeader() {
	c := s.config
	s.space = leader.NewAccountant(s.nodes, c.Clock)
	env := leader.Env{View: s.machine.View, Propose: s.propose, Nodes: s.nodes, Space: s.space, Clock: c.Clock, Log: s.log}
	s.prober = &liveness.Prober{
		Nodes: s.nodes, View: s.machine.View, ProcessAt: s.processAt, LastRaftAnswer: s.consensus.LastAnswer, Lifetime: s.lifetime, Log: s.log,
	}
	s.selector = &leader.Selector{Env: env, Serving: &s.serving, Answers: s.prober.AnswersSince}
	s.mover = leader.NewMover(env)
	s.mover.LocalityAfter = c.LocalityAfter
	s.growth = &leader.Growth{Env: env}
	s.clones = &leader.CloneCollector{Env: env}
	s.checks = &leader.SnapshotChecks{
		View: s.machine.View, Clock: c.Clock, Usable: s.nodes.Usable, DiffImages: s.askToDiff,
		Go: func(check func(context.Context)) { s.wait.Go(func() { check(s.lifetime) }) },
	}
	s.reclaimer = &leader.Reclaimer{Env: env, LastPlan: s.mover.LastPlan}
	s.overwrites = &leader.Overwrites{Env: env, RollBack: s.rollBack}
	s.flusher, s.barrier = &leader.Flusher{Env: env}, barrier.New(rand.Uint64())
	s.exporters = s.newExporters(env)
	s.scrubs = &leader.ScrubScheduler{Env: env, Interval: c.ScrubInterval}
	s.corruption = &leader.CorruptionMonitor{Env: env, Limit: c.CorruptionLimit, Spacing: c.IncidentSpacing, OnDrain: s.mover.Wake}
	s.recovery = &leader.Recovery{Env: env, ListImages: s.askToListImages, Term: func() uint64 {
		state, _ := s.consensus.Leadership()
		return state.Term
	}}
}

// startLoops starts the goroutines that react to changes. DESIGN.md lists them.
func (s *Service) startLoops() {
	s.wait.Go(s.lead)
	s.wait.Go(s.planMoves)
	s.wait.Go(func() { s.consensus.Pilot(s.lifetime, raftServers{s}) })
}

// startRounds starts the leader's periodic work. Its timers use real time, not Config.Clock.
func (s *Service) startRounds() {
	s.withPauses(leader.BalanceEvery, s.newBalancer().Round)
	s.withPauses(leader.MaintainEvery, s.growth.Round)
	rebuilder, outages, security := s.newRebuilder(), &liveness.OutageRecorder{Nodes: s.nodes}, &access.Loop{Manager: s.security}
	s.whileLeading(leader.MaintainEvery, func(ctx context.Context, term uint64) {
		rebuilder.Round(ctx, term)
		s.clones.Round(ctx, term)
		s.measureProgress()
		s.logRetry("cannot change the overcommit ratio; retrying", s.updateOvercommit(ctx))
	})
	s.whileLeading(liveness.OutagesEvery, func(ctx context.Context, term uint64) { s.recordOutages(ctx, outages.Changes(s.machine.View(), term)) })
	departures := s.newDepartures()
	s.whileLeading(leader.MaintainEvery, func(ctx context.Context, term uint64) {
		s.logRetry("cannot rebuild or remove a node that is gone; retrying", departures.Round(ctx, term))
	})
	s.whileLeading(leader.ReclaimEvery, s.reclaimRound)
	s.whileLeading(leader.MaintainEvery, func(ctx context.Context, term uint64) {
		s.logRetry("cannot roll back a restore in place; retrying", s.overwrites.Round(ctx, term))
	})
	if s.config.BackupPolicies != nil {
		s.whileLeading(leader.MaintainEvery, func(ctx context.Context, _ uint64) {
			s.logRetry("cannot set a declared backup policy; retrying", s.setDeclaredPolicies(ctx))
		})
	}
	s.whileLeading(leader.ExportersEvery, s.exporters.Round)
	s.whileLeading(leader.ScrubsEvery, s.integrityRound)
	s.whileLeading(access.LoopEvery, func(ctx context.Context, _ uint64) {
		s.logRetry("cannot update the TLS state; retrying", security.Round(ctx))
	})
	s.whileLeading(leader.InventoryEvery, func(_ context.Context, term uint64) {
		s.recovery.Round(s.lifetime, term) // listing large disks may take longer than a round's deadline
	})
	if s.config.Started != nil { // otherwise no heartbeats are expected
		s.whileLeading(time.Second, s.abdicateIfUnreachable)
	}
}

// whileLeading starts a goroutine that calls round periodically whenever this server leads, until
// the service stops.
func (s *Service) whileLeading(period time.Duration, round func(ctx context.Context, term uint64)) {
	s.wait.Go(func() {
		tick := time.NewTicker(period)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
			case <-s.lifetime.Done():
				return
			}
			if term, leads := s.beginTerm(); leads {
				ctx, cancel := context.WithTimeout(s.lifetime, defaultDeadline)
				round(ctx, term)
				cancel()
			}
		}
	})
}

// withPauses is like whileLeading, for rounds that return the pause before the next one.
func (s *Service) withPauses(first time.Duration, round func(ctx context.Context, term uint64) time.Duration) {
	s.wait.Go(func() {
		for pause := first; wait.Sleep(s.lifetime, pause); {
			if term, leads := s.beginTerm(); leads {
				pause = round(s.lifetime, term)
			}
		}
	})
}

// beginTerm starts failure detection and planning for the current term, if this server leads. It is
// idempotent, so readers call it too instead of waiting for lead.
func (s *Service) beginTerm() (term uint64, leads bool) {
	state, _ := s.consensus.Leadership()
	if state.Leads {
		s.nodes.BeginTerm(s.machine.View(), state.Term)
		s.mover.BeginTerm(state.Term)
	}
	return state.Term, state.Leads
}

func (s *Service) leads() bool {
	state, _ := s.consensus.Leadership()
	return state.Leads
}

// logRetry logs the error of a round of background work, if any. A change of leader interrupts
// such work, which is routine.
func (s *Service) logRetry(msg string, err error) {
	switch {
	case err == nil || s.lifetime.Err() != nil:
	case errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrUnknown):
		s.log.Info(msg, "err", err)
	default:
		s.log.Warn(msg, "err", err)
	}
}

// lead resets failure detection whenever this server becomes the leader, and initialises a new
// cluster.
func (s *Service) lead() {
	for {
		state, changed := s.consensus.Leadership()
		var retry <-chan time.Time
		if state.Leads {
			s.beginTerm()
			if err := s.initialise(); err != nil {
				s.logRetry("the cluster could not be initialised; will retry", err)
				retry = time.After(time.Second)
			}
		}
		select {
		case <-retry:
		case <-changed:
		case <-s.lifetime.Done():
			return
		}
	}
}

func (s *Service) initialise() error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	v, err := s.read(ctx)
	if err != nil || v.Cluster() != nil {
		return err
	}
	_, err = s.propose(ctx, &metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: s.consensus.Cluster().String(), ExtentSize: s.config.ExtentSize,
		DefaultReplicas: s.config.DefaultReplicas, Overcommit: s.config.Overcommit, Security: s.security.Stored(),
		DeleteRetention: int64(s.config.InitialDeleteRetention),
	}}})
	return err
}

// updateOvercommit stores the leader's ratio, because the state machine enforces it.
func (s *Service) updateOvercommit(ctx context.Context) error {
	v, ratio := s.machine.View(), s.config.Overcommit
	if !s.config.UpdateOvercommit || v.Cluster() == nil || v.Cluster().GetOvercommit() == ratio {
		return nil
	}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetOvercommit{SetOvercommit: &metapb.SetOvercommit{Ratio: ratio}}})
	if err == nil {
		s.log.Info("changed the overcommit ratio to this server's --overcommit-limit", "from", v.Cluster().GetOvercommit(), "to", ratio)
	}
	return err
}

func (s *Service) newRebuilder() *leader.Rebuilder {
	return &leader.Rebuilder{Selector: s.selector, After: s.config.RebuildAfter, Publish: s.meter.SetOutages}
}

func (s *Service) newBalancer() *leader.Balancer {
	return &leader.Balancer{Selector: s.selector, Read: s.read, HandOver: s.askToHandOver}
}

func (s *Service) planMoves() {
	for {
		cost, err := s.planRound()
		s.logRetry("cannot commit the planned moves; will retry", err)
		if !s.mover.Rest(s.lifetime, cost) {
			return
		}
	}
}

func (s *Service) planRound() (cost time.Duration, err error) {
	s.planMu.Lock()
	defer s.planMu.Unlock()
	if term, leads := s.beginTerm(); leads {
		return s.mover.Round(s.lifetime, term)
	}
	return 0, nil
}

func (s *Service) reclaimRound(ctx context.Context, term uint64) {
	s.logRetry("cannot record the time; retrying", s.keepTime(ctx, false))
	s.logRetry("cannot reclaim space; retrying", s.reclaimer.Round(ctx, term))
}

func (s *Service) integrityRound(ctx context.Context, term uint64) {
	s.logRetry("cannot schedule a scrub; will retry", s.scrubs.Round(ctx, term))
	s.logRetry("cannot drain a disk that corrupts data; will retry", s.corruption.Round(ctx))
}

func (s *Service) measureProgress() {
	in := s.observe(s.machine.View())
	in.Plan = s.mover.LastPlan()
	s.meter.Sample(in)
}

func (s *Service) recordOutages(ctx context.Context, changes []*metapb.RecordOutage) {
	for _, c := range changes {
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordOutage{RecordOutage: c}}); err != nil {
			s.log.Debug("outage not recorded", "node", c.GetOutage().GetNode(), "err", err)
			return // the next round tries again
		}
	}
}

// abdicateIfUnreachable gives up leadership if no other server reaches this one.
func (s *Service) abdicateIfUnreachable(ctx context.Context, term uint64) {
	if s.nodes.AllSilent(term) {
		s.consensus.Abdicate(ctx, "no heartbeat of another server reaches this one: check its firewall and its metadata port")
	}
}
