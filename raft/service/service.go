// Package service implements the metadata API. It resolves names, chooses ids, tokens and times,
// dry-runs and commits commands, and waits for primaries to confirm them. The state machine is
// raft/metadata and its replication raft/consensus; see DESIGN.md.
package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The defaults of a server's flags.
const (
	DefaultScrubInterval   = 7 * 24 * time.Hour
	DefaultCorruptionLimit = 3
)

// Config is what New needs.
type Config struct {
	Consensus *consensus.Node
	Machine   *Machine // the one that Consensus was opened with
	Process   string   // this server's registered process id; empty: probes accept any
	Log       *slog.Logger
	Faults    *fault.Set // may be nil

	Guard         *socket.Guard // nil: the server accepts only plain connections
	Authenticator access.Authenticator

	Authority     access.Authority
	TokenReviewer TokenReviewer // nil outside Kubernetes

	// Parameters of a new cluster. An existing cluster ignores them.
	ExtentSize      int64  // bytes; 0: block.DefaultExtentSize
	DefaultReplicas uint32 // 0: 3

	// Overcommit is the provisioned bytes per byte of capacity; 0: the default of raft/placement. While
	// this server leads, it applies to an existing cluster too.
	Overcommit uint32

	// DeleteRetention is how long a deleted volume can be undeleted. If it is nil, the
	// InitialDeleteRetention of the server that created the cluster applies.
	DeleteRetention        *time.Duration
	InitialDeleteRetention time.Duration

	// HandOver hands a volume that this server serves over to the named node, or to any if to is
	// empty.
	HandOver func(ctx context.Context, id block.VolumeID, to string) error
	// HandOverIfSmooth is like HandOver, but declines if clients might notice more than a short pause.
	HandOverIfSmooth func(ctx context.Context, id block.VolumeID, to, why string) error
	// ChangeDisk prepares, opens or releases a disk of this server.
	ChangeDisk func(context.Context, *metapb.ChangeDiskRequest) (block.DiskID, error)
	// DiffImages compares two images on a disk of this server, and ListImages lists a disk's images.
	DiffImages func(context.Context, *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error)
	ListImages func(context.Context, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error)
	// RunBackupJob runs an authorized job.
	RunBackupJob func(ctx context.Context, job *metapb.BackupJob, send func(*metapb.BackupJobUpdate) error) error
	// BackupPolicies returns the policies that this server sets while it leads, each with all its
	// settings. Surveys returns what it has found in the targets.
	BackupPolicies func() []*metapb.SetBackupPolicyRequest
	Surveys        func() []*metapb.TargetSurvey

	// Started is closed when this server has registered its disks and serves volumes. If it is nil,
	// no call waits for that, or for heartbeats.
	Started <-chan struct{}

	// DownAfter is how long a node may be silent before it counts as down; 0 means 10 s.
	DownAfter time.Duration
	// RebuildAfter is how long a replica may be missing, and not catch up, before it is rebuilt
	// on other disks; 0 disables automatic rebuilds.
	RebuildAfter time.Duration
	// LocalityAfter is how long a consumer stays on a node before a replica follows it there.
	LocalityAfter time.Duration
	// ScrubInterval is the time between scheduled scrubs of a volume; 0 disables them, except those
	// that add missing checksums. Servers default to DefaultScrubInterval.
	ScrubInterval time.Duration
	// CorruptionLimit is how many incidents of corruption within a week get a disk reported and
	// drained, at most metadata.MaxIncidents; 0 disables both. Servers default to
	// DefaultCorruptionLimit.
	CorruptionLimit int
	// Clock is for tests; nil means time.Now. It provides timestamps and drives failure detection.
	// Safety does not depend on it.
	Clock func() time.Time
}

// TokenReviewer checks Kubernetes ServiceAccount tokens.
type TokenReviewer interface {
	// Review returns ErrPermission unless the token entitles its holder to the identity.
	Review(ctx context.Context, token string, id *metapb.Identity) error
}

// Service is the metadata API of one server. Each embedded part implements the calls of one
// subject.
type Service struct {
	metapb.UnsafeMetadataServer // the compiler checks that every call has a handler
	volumeAPI
	attachmentAPI
	snapshotAPI
	restoreAPI
	backupAPI
	primaryAPI
	nodeAPI
	diskAPI
	rebalanceAPI
	statusAPI
	eventAPI
	recoveryAPI
	localAPI
	securityAPI

	*env
	server *grpc.Server
	stop   func() // ends lifetime
	wait   sync.WaitGroup
}

// securityAPI is the part of the API that access.Manager implements.
type securityAPI interface {
	GetTLS(context.Context, *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error)
	ConfigureTLS(context.Context, *metapb.ConfigureTLSRequest) (*metapb.Trust, error)
	RotateCA(context.Context, *metapb.RotateCARequest) (*metapb.Trust, error)
	CreateJoinToken(context.Context, *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error)
	RevokeJoinTokens(context.Context, *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error)
	Enroll(context.Context, *metapb.EnrollRequest) (*metapb.EnrollResponse, error)
	IssueCredential(context.Context, *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error)
	RenewCredential(context.Context, *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error)
	RevokeCredential(context.Context, *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error)
}

// New returns a Service and starts its background tasks, which Stop ends.
func New(c Config) *Service {
	s := newService(c)
	s.startRounds()
	return s
}

// newService returns a Service that does no periodic work yet.
func newService(c Config) *Service {
	s := assemble(c)
	s.leader.Start()
	s.background(func(lifetime context.Context) { c.Consensus.Pilot(lifetime, &raftServers{s.env}) })
	return s
}

// assemble returns a Service that runs no goroutine yet.
func assemble(c Config) *Service {
	c.ExtentSize = cmp.Or(c.ExtentSize, block.DefaultExtentSize)
	c.DefaultReplicas = cmp.Or(c.DefaultReplicas, 3)
	c.DownAfter = cmp.Or(c.DownAfter, 10*time.Second)
	c.CorruptionLimit = min(max(c.CorruptionLimit, 0), metadata.MaxIncidents)
	if c.Clock == nil {
		c.Clock = time.Now
	}
	c.Log = c.Log.With("component", "metadata")
	s := &Service{env: &env{config: c, consensus: c.Consensus, clock: c.Clock, faults: c.Faults, log: c.Log}}
	s.lifetime, s.stop = context.WithCancel(context.Background())
	s.connect()
	metapb.RegisterMetadataServer(s.server, s)
	return s
}

// startRounds starts the periodic work that this server does while it leads.
func (s *Service) startRounds() {
	c, l, security := s.config, s.leader, &access.Loop{Manager: s.security}
	l.StartRounds()
	l.WhileLeading(leader.MaintainEvery, func(context.Context, uint64) { s.observer.measureProgress() })
	l.WhileLeading(access.LoopEvery, func(ctx context.Context, _ uint64) {
		l.LogRetry("cannot update the TLS state; retrying", security.Round(ctx))
	})
	l.WhileLeading(leader.MaintainEvery, func(ctx context.Context, _ uint64) {
		l.LogRetry("cannot change the overcommit ratio; retrying", s.updateOvercommit(ctx, c.Overcommit))
	})
	l.WhileLeading(leader.MaintainEvery, func(ctx context.Context, _ uint64) {
		l.LogRetry("cannot set a declared backup policy; retrying", s.setDeclaredPolicies(ctx))
	})
	if c.Started != nil { // otherwise no heartbeats are expected
		l.WhileLeading(time.Second, l.AbdicateIfUnreachable)
	}
}

// initialise commits the first command of a new cluster.
func (s *Service) initialise() error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	v, err := s.store.read(ctx)
	if err != nil || v.Cluster() != nil {
		return err
	}
	_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: s.config.Consensus.Cluster().String(), ExtentSize: s.config.ExtentSize,
		DefaultReplicas: s.config.DefaultReplicas, Overcommit: s.config.Overcommit, Security: s.config.Authority.Stored(),
		DeleteRetention: int64(s.config.InitialDeleteRetention),
	}}})
	return err
}

// background runs a function in a goroutine that Stop waits for.
func (s *Service) background(f func(lifetime context.Context)) { s.wait.Go(func() { f(s.lifetime) }) }

// Serve answers on l until Stop, which makes it return nil.
func (s *Service) Serve(l net.Listener) error {
	if err := s.server.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("%w: metadata listener: %w", block.ErrIO, err)
	}
	return nil
}

// Stop refuses new calls and ends streams and waits for confirmation. It lets other calls finish
// until ctx ends, then cancels them. The caller closes Consensus afterwards.
func (s *Service) Stop(ctx context.Context) {
	s.stop()                                  // releases calls that wait for a confirmation
	for _, point := range faultpoint.Server { // and calls held at a fault point
		if strings.HasPrefix(point, "metadata.") {
			s.config.Faults.Clear(point)
		}
	}
	defer context.AfterFunc(ctx, s.server.Stop)()
	s.server.GracefulStop()
	s.wait.Wait()
	s.peers.close()
}

// beforeDeadline returns a context that ends shortly before the caller's deadline, so that an
// explanatory error still reaches the caller. It also ends with the service's lifetime.
func beforeDeadline(ctx, lifetime context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(defaultDeadline)
	}
	left := time.Until(deadline)
	ctx, cancel := context.WithTimeout(ctx, left-min(left/5, 500*time.Millisecond))
	stop := context.AfterFunc(lifetime, cancel)
	return ctx, func() { stop(); cancel() }
}

// halfOf limits a wait to half of the caller's remaining time, so that the caller gets an answer.
func halfOf(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if deadline, limited := ctx.Deadline(); limited {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, timeout)
}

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
	s.securityAPI = s.security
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
