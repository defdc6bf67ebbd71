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

// env is what every part of the service may use. A group of handlers names the other groups that it
// calls.
type env struct {
	config    Config
	store     *store
	peers     *peers
	observer  *observer
	confirmer *confirmer
	gate      *access.Gate
	security  *access.Manager
	leader    *leader.Leader
	lifetime  context.Context // for work that outlives its caller; ends with Stop

	// Short names for fields of config and leader.
	consensus *consensus.Node
	clock     func() time.Time
	faults    *fault.Set
	log       *slog.Logger
	nodes     *liveness.Tracker
	prober    *liveness.Prober
	space     *leader.Accountant
}

// connect creates the parts of the service. The leader and the handlers call each other, so the
// leader gets methods of parts that are filled in afterwards. Nothing runs before connect returns.
func (s *Service) connect() {
	c, e := s.config, s.env
	s.store, s.peers, s.observer, s.confirmer = new(store), new(peers), &observer{env: e}, &confirmer{e}
	l := s.newLeader()
	s.leader, s.nodes, s.prober, s.space = l, l.Nodes, l.Prober, l.Space
	*s.store = store{
		machine: c.Machine, consensus: c.Consensus, space: l.Space, beginTerm: l.BeginTerm, background: s.background,
		clock: c.Clock, faults: c.Faults, lifetime: s.lifetime,
	}
	*s.peers = peers{
		store: s.store, consensus: c.Consensus, policy: c.Authenticator, lifetime: s.lifetime,
		conns: map[string]*channel.Channel{},
	}

	accessEnv := access.Env{
		Name: c.Consensus.Name(), Leads: s.store.leads, View: s.store.view, Read: s.store.read, Cluster: s.store.cluster, Log: c.Log,
	}
	s.gate = &access.Gate{Env: accessEnv, Guard: c.Guard, Authenticator: c.Authenticator, Lifetime: s.lifetime}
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

	s.volumeAPI = volumeAPI{e}
	s.attachmentAPI = attachmentAPI{e}
	s.snapshotAPI = snapshotAPI{e}
	s.restoreAPI = restoreAPI{env: e, attachments: &s.attachmentAPI, snapshots: &s.snapshotAPI, events: &s.eventAPI}
	s.backupAPI = backupAPI{env: e, snapshots: &s.snapshotAPI}
	s.primaryAPI = primaryAPI{env: e, events: &s.eventAPI}
	s.nodeAPI = nodeAPI{env: e, disks: &s.diskAPI}
	s.diskAPI = diskAPI{env: e}
	s.rebalanceAPI = rebalanceAPI{e}
	s.statusAPI = statusAPI{env: e}
	s.eventAPI = eventAPI{env: e}
	s.recoveryAPI = recoveryAPI{e}
	s.localAPI = localAPI{e}
	s.securityAPI = securityAPI{s.security}
	s.server = (&interceptor{env: e, created: time.Now()}).newServer()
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
