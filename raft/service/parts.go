package service

import (
	"context"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// env is what every part of the service may use. The leader's loops are not in it: each part names
// those that it needs.
type env struct {
	config    *Config
	store     *store
	peers     *peers
	observer  *observer
	confirmer *confirmer
	consensus *consensus.Node
	nodes     *liveness.Tracker
	prober    *liveness.Prober
	space     *leader.Accountant
	clock     func() time.Time
	faults    *fault.Set
	log       *slog.Logger
	lifetime  context.Context
}

// connect creates the parts of the service. The leader and the handlers call each other, so the
// leader gets methods of parts that are filled in afterwards. Nothing runs before connect returns.
func (s *Service) connect() {
	c := &s.config
	s.store, s.peers, s.observer = new(store), new(peers), new(observer)
	l := s.newLeader()
	s.leader = l
	e := env{
		config: c, store: s.store, peers: s.peers, observer: s.observer, confirmer: new(confirmer),
		consensus: c.Consensus, nodes: l.Nodes, prober: l.Prober, space: l.Space,
		clock: c.Clock, faults: c.Faults, log: c.Log, lifetime: s.lifetime,
	}
	*s.store = store{
		machine: c.Machine, consensus: c.Consensus, space: l.Space, beginTerm: l.BeginTerm, background: s.background,
		clock: c.Clock, faults: c.Faults, lifetime: s.lifetime,
	}
	*s.peers = peers{
		store: s.store, consensus: c.Consensus, policy: c.Authenticator, lifetime: s.lifetime,
		conns: map[string]*channel.Channel{},
	}
	*s.observer = observer{env: e, selector: l.Selector, mover: l.Mover, exporters: l.Exporters, recovery: l.Recovery}
	*e.confirmer = confirmer{env: e, selector: l.Selector}

	accessEnv := access.Env{
		Name: c.Consensus.Name(), Leads: s.store.leads, View: s.store.view, Read: s.store.read, Cluster: s.store.cluster, Log: c.Log,
	}
	gate := &access.Gate{Env: accessEnv, Guard: c.Guard, Authenticator: c.Authenticator, Lifetime: s.lifetime}
	s.security = &access.Manager{
		Env: accessEnv, Authority: c.Authority, Nodes: l.Nodes, DownAfter: c.DownAfter, Clock: c.Clock,
		Propose: s.store.propose, Peer: s.peers.peer, Readmit: s.readmitFor,
		BeforeDeadline: func(ctx context.Context) (context.Context, context.CancelFunc) {
			return beforeDeadline(ctx, s.lifetime)
		},
	}
	if c.TokenReviewer != nil {
		s.security.Reviews = access.NewReviews(c.TokenReviewer.Review)
	}
	s.securityAPI = s.security

	s.connectHandlers(e, gate)
	front := &interceptor{env: e, gate: gate, created: time.Now()}
	s.server = front.newServer()
}

func (s *Service) newLeader() *leader.Leader {
	c := s.config
	return leader.New(leader.Config{
		Consensus: c.Consensus, View: s.store.view, Read: s.store.read, Propose: s.store.propose,
		Clock: c.Clock, Log: c.Log, Lifetime: s.lifetime, Go: s.background,

		DownAfter: c.DownAfter, RebuildAfter: c.RebuildAfter, LocalityAfter: c.LocalityAfter,
		ScrubInterval: c.ScrubInterval, CorruptionLimit: c.CorruptionLimit,

		ProcessAt: s.peers.processAt, HandOver: s.peers.askToHandOver,
		DiffImages: s.peers.askToDiff, ListImages: s.peers.askToListImages,

		Initialise: s.initialise, RollBack: s.rollBack, NewToken: newToken,
		Revoke: func(ctx context.Context, vol *metapb.Volume, a *metapb.Attachment) error {
			return s.detach(ctx, query.ID(vol.GetId()), vol.GetName(), []*metapb.Attachment{a})
		},
		RemoveNode: func(ctx context.Context, node string) error {
			_, err := s.RemoveNode(ctx, &metapb.RemoveNodeRequest{Name: node})
			return err
		},
	})
}

// connectHandlers fills in the groups of handlers.
func (s *Service) connectHandlers(e env, gate *access.Gate) {
	l := s.leader
	s.volumeAPI = volumeAPI{env: e, traffic: &l.Traffic, keepTime: l.KeepTime}
	s.attachmentAPI = attachmentAPI{env: e, selector: l.Selector, exporters: l.Exporters, mover: l.Mover}
	s.snapshotAPI = snapshotAPI{
		env: e, clones: l.Clones, reclaimer: l.Reclaimer, flusher: l.Flusher, barrier: l.Barrier, logRetry: l.LogRetry,
	}
	s.restoreAPI = restoreAPI{
		store: s.store, confirmer: e.confirmer, attachments: &s.attachmentAPI, snapshots: &s.snapshotAPI,
		events: &s.eventAPI, nodes: l.Nodes, prober: l.Prober, space: l.Space, checks: l.Checks,
		reclaimer: l.Reclaimer, overwrites: l.Overwrites, clock: e.clock, log: e.log, lifetime: s.lifetime,
	}
	s.backupAPI = backupAPI{env: e, snapshots: &s.snapshotAPI, gate: gate, keepTime: l.KeepTime}
	s.primaryAPI = primaryAPI{
		env: e, events: &s.eventAPI, serving: &l.Serving, selector: l.Selector, mover: l.Mover, growth: l.Growth,
		pacer: &l.Pacer, reclaimer: l.Reclaimer, scrubs: l.Scrubs,
	}

	remover := &remover{env: e, mover: l.Mover, reclaimer: l.Reclaimer}
	s.nodeAPI = nodeAPI{
		env: e, remover: remover, security: s.security, serving: &l.Serving, traffic: &l.Traffic,
		mover: l.Mover, pacer: &l.Pacer, corruption: l.Corruption, logRetry: l.LogRetry,
	}
	s.diskAPI = diskAPI{env: e, remover: remover, mover: l.Mover}
	s.rebalanceAPI = rebalanceAPI{env: e, mover: l.Mover}
	s.statusAPI = statusAPI{
		env: e, security: s.security, serving: &l.Serving, traffic: &l.Traffic, exporters: l.Exporters,
		scrubs: l.Scrubs, corruption: l.Corruption,
	}
	s.eventAPI = eventAPI{env: e}
	s.recoveryAPI = recoveryAPI{env: e, gate: gate, recovery: l.Recovery}
	s.localAPI = localAPI{env: e, security: s.security}
}
