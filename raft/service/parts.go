package service

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// connect creates the parts of the service. The leader and the handlers call each other, so the
// leader gets methods of parts that are filled in afterwards. Nothing runs before connect returns.
func (s *Service) connect() {
	c := s.config
	s.store, s.peers, s.observer = new(store), new(peers), new(observer)
	l := s.newLeader()
	s.leader = l
	*s.store = store{
		machine: c.Machine, consensus: c.Consensus, space: l.Space, beginTerm: l.BeginTerm, background: s.background,
		clock: c.Clock, faults: c.Faults, lifetime: s.lifetime,
	}
	*s.peers = peers{
		store: s.store, consensus: c.Consensus, policy: c.Authenticator, lifetime: s.lifetime,
		conns: map[string]*channel.Channel{},
	}
	*s.observer = observer{
		store: s.store, consensus: c.Consensus, nodes: l.Nodes, space: l.Space, selector: l.Selector, mover: l.Mover,
		exporters: l.Exporters, recovery: l.Recovery, downAfter: c.DownAfter, rebuildAfter: c.RebuildAfter,
		scrubInterval: c.ScrubInterval, corruptionLimit: c.CorruptionLimit, clock: c.Clock, surveys: c.Surveys,
	}

	env := access.Env{Name: c.Consensus.Name(), Leads: s.store.leads, View: s.store.view, Read: s.store.read, Cluster: s.store.cluster, Log: c.Log}
	gate := &access.Gate{Env: env, Guard: c.Guard, Authenticator: c.Authenticator, Lifetime: s.lifetime}
	s.security = &access.Manager{
		Env: env, Authority: c.Authority, Nodes: l.Nodes, DownAfter: c.DownAfter, Clock: c.Clock,
		Propose: s.store.propose, Peer: s.peers.peer, Readmit: s.readmitFor,
		BeforeDeadline: func(ctx context.Context) (context.Context, context.CancelFunc) {
			return beforeDeadline(ctx, s.lifetime)
		},
	}
	if c.TokenReviewer != nil {
		s.security.Reviews = access.NewReviews(c.TokenReviewer.Review)
	}
	s.securityAPI = s.security

	s.connectVolumes(gate)
	s.connectCluster(gate)
	front := &interceptor{
		store: s.store, peers: s.peers, consensus: c.Consensus, gate: gate, started: c.Started, created: time.Now(),
		log: c.Log, lifetime: s.lifetime,
	}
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

// connectVolumes fills in the handlers of the calls that concern a volume.
func (s *Service) connectVolumes(gate *access.Gate) {
	c, l := s.config, s.leader
	confirmer := &confirmer{
		store: s.store, observer: s.observer, nodes: l.Nodes, selector: l.Selector, lifetime: s.lifetime,
	}
	s.volumeAPI = volumeAPI{
		store: s.store, observer: s.observer, confirmer: confirmer, nodes: l.Nodes, traffic: &l.Traffic, space: l.Space,
		keepTime: l.KeepTime, deleteRetention: c.DeleteRetention, clock: c.Clock, faults: c.Faults,
	}
	s.attachmentAPI = attachmentAPI{
		store: s.store, confirmer: confirmer, selector: l.Selector, exporters: l.Exporters, mover: l.Mover, lifetime: s.lifetime,
	}
	s.snapshotAPI = snapshotAPI{
		store: s.store, peers: s.peers, observer: s.observer, confirmer: confirmer, nodes: l.Nodes, space: l.Space,
		clones: l.Clones, reclaimer: l.Reclaimer, flusher: l.Flusher, barrier: l.Barrier, logRetry: l.LogRetry,
		faults: c.Faults, log: c.Log, lifetime: s.lifetime,
	}
	s.restoreAPI = restoreAPI{
		store: s.store, confirmer: confirmer, attachments: &s.attachmentAPI, snapshots: &s.snapshotAPI,
		events: &s.eventAPI, nodes: l.Nodes, prober: l.Prober, space: l.Space, checks: l.Checks,
		reclaimer: l.Reclaimer, overwrites: l.Overwrites, clock: c.Clock, log: c.Log, lifetime: s.lifetime,
	}
	s.backupAPI = backupAPI{
		store: s.store, snapshots: &s.snapshotAPI, gate: gate, keepTime: l.KeepTime, runBackupJob: c.RunBackupJob,
		backupPolicies: c.BackupPolicies, faults: c.Faults, lifetime: s.lifetime,
	}
	s.primaryAPI = primaryAPI{
		store: s.store, peers: s.peers, events: &s.eventAPI, consensus: c.Consensus, nodes: l.Nodes, prober: l.Prober,
		serving: &l.Serving, space: l.Space, selector: l.Selector, mover: l.Mover, growth: l.Growth, pacer: &l.Pacer,
		reclaimer: l.Reclaimer, scrubs: l.Scrubs, clock: c.Clock, lifetime: s.lifetime,
	}
}

// connectCluster fills in the handlers of the calls that concern nodes, disks or the whole cluster.
func (s *Service) connectCluster(gate *access.Gate) {
	c, l := s.config, s.leader
	remover := &remover{store: s.store, mover: l.Mover, reclaimer: l.Reclaimer}
	s.nodeAPI = nodeAPI{
		store: s.store, peers: s.peers, observer: s.observer, remover: remover, consensus: c.Consensus,
		security: s.security, nodes: l.Nodes, prober: l.Prober, serving: &l.Serving, traffic: &l.Traffic,
		mover: l.Mover, pacer: &l.Pacer, corruption: l.Corruption, beginTerm: l.BeginTerm, logRetry: l.LogRetry,
		downAfter: c.DownAfter, clock: c.Clock, log: c.Log,
	}
	s.diskAPI = diskAPI{
		store: s.store, peers: s.peers, observer: s.observer, remover: remover, nodes: l.Nodes, prober: l.Prober,
		space: l.Space, mover: l.Mover, lifetime: s.lifetime,
	}
	s.rebalanceAPI = rebalanceAPI{store: s.store, nodes: l.Nodes, mover: l.Mover}
	s.statusAPI = statusAPI{
		store: s.store, observer: s.observer, consensus: c.Consensus, security: s.security, nodes: l.Nodes,
		serving: &l.Serving, traffic: &l.Traffic, space: l.Space, exporters: l.Exporters, scrubs: l.Scrubs,
		corruption: l.Corruption, beginTerm: l.BeginTerm, started: c.Started,
		deleteRetention: c.DeleteRetention, lifetime: s.lifetime,
	}
	s.eventAPI = eventAPI{store: s.store, consensus: c.Consensus, lifetime: s.lifetime}
	s.recoveryAPI = recoveryAPI{
		store: s.store, peers: s.peers, consensus: c.Consensus, gate: gate, nodes: l.Nodes, prober: l.Prober,
		recovery: l.Recovery, clock: c.Clock,
	}
	s.localAPI = localAPI{
		store: s.store, consensus: c.Consensus, security: s.security, process: c.Process, changeDisk: c.ChangeDisk,
		diffImages: c.DiffImages, listImages: c.ListImages, handOver: c.HandOver,
		handOverIfSmooth: c.HandOverIfSmooth,
	}
}
