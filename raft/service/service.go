package service

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/fault"
	"github.com/gabion-storage/gabion/server/socket"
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

	// Without these, the server supports only plain connections.
	Guard         *socket.Guard
	Authenticator Authenticator
	Authority     Authority
	TokenReviewer TokenReviewer // nil outside Kubernetes

	// Parameters of a new cluster. An existing cluster ignores them.
	ExtentSize      int64  // bytes; 0: block.DefaultExtentSize
	DefaultReplicas uint32 // 0: 3
	Overcommit      uint32 // provisioned bytes per byte of capacity; 0: the default of raft/placement

	// HandOver hands a volume that this server serves over to the named node, or to any if to is
	// empty. It is nil if the server serves no volumes.
	HandOver func(ctx context.Context, id block.VolumeID, to string) error
	// HandOverIfSmooth is like HandOver, but declines if clients might notice more than a short pause.
	HandOverIfSmooth func(ctx context.Context, id block.VolumeID, to, why string) error
	// ChangeDisk prepares, opens or releases a disk of this server. It is nil if the server cannot
	// have disks.
	ChangeDisk func(context.Context, *metapb.ChangeDiskRequest) (block.DiskID, error)
	// DiffImages compares two images on a disk of this server, and ListImages lists a disk's images.
	// Both are nil if the server cannot have disks.
	DiffImages func(context.Context, *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error)
	ListImages func(context.Context, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error)

	// Started is closed when this server has registered its disks and serves volumes. If it is nil,
	// no call waits for that, or for heartbeats.
	Started <-chan struct{}

	// DownAfter is how long a node may be silent before it counts as down; 0 means 10 s.
	DownAfter time.Duration
	// RebuildAfter is how long a disk may be failed or unreachable before its replicas are rebuilt
	// on other disks; 0 disables automatic rebuilds.
	RebuildAfter time.Duration
	// ScrubInterval is the time between scheduled scrubs of a volume; 0 disables them, except those
	// that add missing checksums. Servers default to DefaultScrubInterval.
	ScrubInterval time.Duration
	// CorruptionLimit is how many incidents of corruption within a week get a disk reported and
	// drained, at most metadata.MaxIncidents; 0 disables both. Servers default to
	// DefaultCorruptionLimit.
	CorruptionLimit int
	// IncidentSpacing is the least time between two incidents of a disk; 0 means 10 minutes.
	IncidentSpacing time.Duration
	// Clock is for tests; nil means time.Now. It provides timestamps and drives failure detection.
	// Safety does not depend on it.
	Clock func() time.Time
}

// Service is the metadata API of one server.
type Service struct {
	metapb.UnimplementedMetadataServer
	config    Config
	log       *slog.Logger
	consensus *consensus.Node
	machine   *Machine
	nodes     *nodes
	movement  *movement
	growth    growth
	progress  progress
	events    *limiter
	copying   copying
	forward   *forwarder
	server    *grpc.Server
	attaches  *underway
	asked     asked
	serving   serving
	traffic   traffic
	scrubs    scrubSchedule
	stock     stocktaking
	questions singleflight.Group  // probes in flight, by node
	reviews   *semaphore.Weighted // Kubernetes token reviews in flight
	strangers strangerHosts
	created   time.Time

	life context.Context // for work that outlives its caller; ends with Stop
	stop func()
	wait sync.WaitGroup
}

// New returns a Service and starts its background tasks, which Stop ends.
func New(c Config) *Service {
	c.ExtentSize = cmp.Or(c.ExtentSize, block.DefaultExtentSize)
	c.DefaultReplicas = cmp.Or(c.DefaultReplicas, 3)
	c.DownAfter = cmp.Or(c.DownAfter, 10*time.Second)
	c.IncidentSpacing = cmp.Or(c.IncidentSpacing, 10*time.Minute)
	c.CorruptionLimit = min(max(c.CorruptionLimit, 0), metadata.MaxIncidents)
	if c.Clock == nil {
		c.Clock = time.Now
	}
	s := &Service{
		config: c, log: c.Log.With("component", "metadata"), consensus: c.Consensus, machine: c.Machine,
		nodes: newNodes(c.DownAfter, c.Clock), events: newLimiter(), forward: newForwarder(c.Authenticator), attaches: newUnderway(),
		movement: newMovement(c.Clock), reviews: semaphore.NewWeighted(maxReviews),
	}
	s.forward.epoch, s.created = c.Consensus.Epoch(), time.Now()
	s.server = s.newServer()
	metapb.RegisterMetadataServer(s.server, s)
	s.life, s.stop = context.WithCancel(context.Background())
	s.wait.Go(s.lead)
	s.wait.Go(s.balancePrimaries)
	s.wait.Go(s.care)
	s.wait.Go(s.planLoop)
	s.wait.Go(s.guardIntegrity)
	s.wait.Go(s.maintainSecurity)
	s.wait.Go(s.takeInventory)
	s.wait.Go(s.recordOutages)
	s.wait.Go(s.abdicateIfUnreachable)
	s.wait.Go(func() { s.consensus.Pilot(s.life, fleet{s}) })
	return s
}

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
	s.stop()                    // releases calls that wait for a confirmation
	if s.config.Faults != nil { // and calls held at a fault point
		for _, point := range []string{"metadata.create", "metadata.commit", "metadata.log", "metadata.read"} {
			s.config.Faults.Clear(point)
		}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.server.GracefulStop()
	}()
	select {
	case <-done:
	case <-ctx.Done():
		s.server.Stop()
		<-done
	}
	s.wait.Wait()
	s.forward.close()
}

// lead resets failure detection whenever this server becomes the leader, and initialises a new
// cluster.
func (s *Service) lead() {
	for {
		state, changed := s.consensus.Leadership()
		if state.Leads {
			s.beginTerm()
			if err := s.initialise(); err != nil {
				s.log.Error("the cluster could not be initialised", "err", err)
				select {
				case <-time.After(time.Second):
					continue
				case <-changed:
				case <-s.life.Done():
					return
				}
			}
		}
		select {
		case <-changed:
		case <-s.life.Done():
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
		DefaultReplicas: s.config.DefaultReplicas, Overcommit: s.config.Overcommit, Security: s.storedSecurity(),
	}}})
	return err
}

// whileLeading calls round periodically whenever this server leads, until the service stops.
func (s *Service) whileLeading(period time.Duration, round func(term uint64)) {
	tick := time.NewTicker(period)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-s.life.Done():
			return
		}
		if state, _ := s.consensus.Leadership(); state.Leads {
			s.beginTerm()
			round(state.Term)
		}
	}
}

// logRetry logs the error of a round of background work, if any. A change of leader interrupts
// such work, which is routine.
func (s *Service) logRetry(msg string, err error) {
	switch {
	case err == nil || s.life.Err() != nil:
	case errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrUnknown):
		s.log.Info(msg, "err", err)
	default:
		s.log.Warn(msg, "err", err)
	}
}

// beginTerm starts failure detection and planning for the current term. It is idempotent, so
// readers call it too instead of waiting for lead.
func (s *Service) beginTerm() {
	if state, _ := s.consensus.Leadership(); state.Leads {
		s.nodes.begin(s.machine.View(), state.Term)
		s.movement.begin(state.Term)
	}
}

// read returns a state that holds everything committed before the call.
func (s *Service) read(ctx context.Context) (*metadata.View, error) {
	if err := s.config.Faults.Hit("metadata.read", ""); err != nil {
		return nil, err
	}
	if _, err := s.consensus.Read(ctx); err != nil {
		return nil, err
	}
	s.beginTerm()
	return s.machine.View(), nil
}

// cluster is like read, but requires an initialised cluster.
func (s *Service) cluster(ctx context.Context) (*metadata.View, error) {
	v, err := s.read(ctx)
	if err == nil && v.Cluster() == nil {
		err = fmt.Errorf("%w: the cluster is being initialised: try again", block.ErrUnavailable)
	}
	return v, err
}

// propose commits a command and returns its result. A refusal by the state machine is returned as
// the error and is definite. After ErrUnknown the command may be applied, now or later.
func (s *Service) propose(ctx context.Context, c *metapb.Command) (metadata.Result, error) {
	r, _, err := s.commit(ctx, c)
	return r, err
}

// commit is like propose and also returns the log index, or 0 if no entry was written.
func (s *Service) commit(ctx context.Context, c *metapb.Command) (r metadata.Result, index uint64, err error) {
	// Use the cluster's level, not this binary's: an older voter would halt at a newer command.
	c.Level, c.Time = s.machine.View().Level(), s.config.Clock().UnixNano()
	if c.GetInitCluster().GetSecurity() != nil { // no node has announced a level yet
		c.Level = metadata.LevelSecurity
	}
	if c.Level >= metadata.LevelSecurity {
		c.Actor = actorOf(ctx)
	}
	if err := metadata.Validate(c); err != nil {
		return r, 0, fmt.Errorf("%w: %v", block.ErrUnsupported, err) // the client is newer; ErrFormat would blame stored data
	}
	b, err := proto.Marshal(c)
	if err != nil {
		return r, 0, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	if r, settled := s.foresee(c); settled {
		return r, 0, r.Err
	}
	if err := s.config.Faults.Hit("metadata.commit", ""); err != nil {
		return r, 0, err
	}
	if proposed := permitOf(ctx).proposed; proposed != nil {
		proposed.Store(true)
	}
	if a := c.GetAttachVolume().GetAttachment(); a != nil {
		return s.applyAttach(ctx, a, b)
	}
	return s.apply(ctx, b)
}

func (s *Service) apply(ctx context.Context, command []byte) (r metadata.Result, index uint64, err error) {
	response, index, err := s.consensus.Apply(ctx, command)
	if err != nil {
		return r, 0, err
	}
	r, ok := response.(metadata.Result)
	if !ok {
		return r, 0, fmt.Errorf("%w: the state machine returned %T", metapb.ErrInternal, response)
	}
	return r, index, r.Err
}

// foresee dry-runs a command. A refusal or a no-op is settled without a log entry, so retries cost
// no disk sync. The answer is linearizable because the caller has read since its call began.
func (s *Service) foresee(c *metapb.Command) (r metadata.Result, settled bool) {
	v := s.machine.View()
	if r = v.Try(c); r.Changed {
		r.Err = checkLimits(v, c, r)
	}
	return r, r.Err != nil || !r.Changed
}

// newToken draws an attachment's secret: 32 bytes.
func newToken() []byte {
	token := make([]byte, 32)
	_, _ = rand.Read(token) // never fails
	return token
}

// pending returns a context that ends shortly before the caller's deadline, so that an explanatory
// error still reaches the caller. It also ends when the service stops.
func (s *Service) pending(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(defaultDeadline)
	}
	left := time.Until(deadline)
	ctx, cancel := context.WithTimeout(ctx, left-min(left/5, 500*time.Millisecond))
	stop := context.AfterFunc(s.life, cancel)
	return ctx, func() { stop(); cancel() }
}
