// Package jobs runs backup jobs on a server's own targets, or passes them to the server that has
// the volume's data. The protocol is described in ../schedule/SCHEDULES.md.
package jobs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/targets"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const (
	// MinRate is the lowest limit in bytes per second. Below it, a job could count as stalled.
	MinRate = 1 << 20
	// callsPerPool bounds the calls that one server serves at once in one pool.
	callsPerPool = 32
	// closeTimeout bounds the wait for jobs that do not end, so that the server can still hand over
	// its volumes.
	closeTimeout = 10 * time.Second
)

// Config describes the server that runs jobs.
type Config struct {
	Node    string
	Address string            // of its metadata API
	TLS     socket.DialPolicy // of that API
	NBD     socket.DialPolicy
	Dial    func(addresses ...string) (*client.Client, error) // connects to another server, as this one
	View    func() *metadata.View
	Leader  func() string // empty if unknown
	Targets func() (targets.Set, error)
	// Survey renews what this server knows of a target's backups, if it leads. It returns when ctx ends.
	Survey func(ctx context.Context, target string, news *metapb.BackupJob_Open)
	// Catalog returns the recent listing of a target that this server has as the leader, or nil.
	Catalog func(target string) *backup.Catalog
	Rate    int64 // bytes of volume data per second, for all jobs together; 0: no limit
	Log     *slog.Logger
}

// Send delivers an update of a job. Calls do not overlap, and an error ends the job. A call may
// still be blocked when Serve returns.
type Send = func(*metapb.BackupJobUpdate) error

// Server runs the jobs of one server.
type Server struct {
	Config
	limiter  *rate.Limiter // nil: no limit
	lifetime context.Context
	stop     func()
	running  sync.WaitGroup // grows only under mu, and only until lifetime ends

	mu    sync.Mutex
	calls map[pool]int
	fills map[*Backup]bool  // live restores, which are false while their volumes are deleted
	cache *backup.ReadCache // which they share
}

// pool is a set of calls that share a bound.
type pool struct{ target, kind string }

// poolOf gives each kind of job that read-only callers may run a pool of its own. So lists starve
// neither a restore nor the calls that precede it.
func poolOf(job *metapb.BackupJob) pool {
	kind := "jobs"
	switch {
	case job.GetList() != nil:
		kind = "lists"
	case job.GetGet() != nil:
		kind = "lookups of backups"
	case job.GetLocate() != nil:
		kind = "lookups of the location"
	case job.GetOpen() != nil: // or else a busy server would seem to lack the repository
		kind = "probes"
	}
	return pool{job.GetTarget(), kind}
}

// NewServer returns a server, which the caller closes.
func NewServer(c Config) *Server {
	s := &Server{Config: c, calls: map[pool]int{}, fills: map[*Backup]bool{}}
	s.lifetime, s.stop = context.WithCancel(context.Background())
	if c.Rate > 0 {
		s.limiter = rate.NewLimiter(rate.Limit(c.Rate), MinRate)
	}
	return s
}

// Close ends the calls of Serve and refuses new ones. It waits for them until ctx ends, and at most
// for closeTimeout. Leaving a job behind is as safe as a crash.
func (s *Server) Close(ctx context.Context) {
	s.mu.Lock()
	s.stop()
	s.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, closeTimeout)
	defer cancel()
	if !wait.For(ctx, s.running.Wait) {
		s.Log.Warn("stopping although backup jobs have not ended", "err", ctx.Err())
	}
}

// Serve answers an authorized call of RunBackupJob.
func (s *Server) Serve(ctx context.Context, job *metapb.BackupJob, send Send) error {
	if err := metapb.ValidateBackupTarget(job.GetTarget()); err != nil {
		return err
	}
	leave, err := s.enter(poolOf(job))
	if err != nil {
		return err
	}
	defer leave()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.lifetime, cancel)()
	err = Watch(ctx, job.GetTarget(), func(ctx context.Context, progress func()) error {
		return s.serve(ctx, job, func(u *metapb.BackupJobUpdate) error {
			progress()
			return sendOrEnd(ctx, send, u)
		})
	})
	if err != nil && s.lifetime.Err() != nil {
		return s.errStopping()
	}
	return err
}

// sendOrEnd returns when ctx ends, even if the caller has stopped reading. It cannot wait for its
// goroutine then, because gRPC releases a blocked send only when the handler returns.
func sendOrEnd(ctx context.Context, send Send, u *metapb.BackupJobUpdate) error {
	if err := ctx.Err(); err != nil { // an earlier send may still be blocked
		return err
	}
	var err error
	if !wait.For(ctx, func() { err = send(u) }) {
		return ctx.Err()
	}
	return err
}

func (s *Server) errStopping() error {
	return fmt.Errorf("%w: node %q is stopping", block.ErrShutdown, s.Node)
}

func (s *Server) enter(p pool) (leave func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.lifetime.Err() != nil:
		return nil, s.errStopping()
	case s.calls[p] == callsPerPool:
		return nil, fmt.Errorf("%w: node %q is running %d %s on target %q: try again when one has finished", block.ErrUnavailable, s.Node, callsPerPool, p.kind, p.target)
	}
	s.calls[p]++
	s.running.Add(1)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.calls[p]--; s.calls[p] == 0 {
			delete(s.calls, p)
		}
		s.running.Done()
	}, nil
}

func (s *Server) serve(ctx context.Context, job *metapb.BackupJob, send Send) error {
	defined, err := lookUp(s.Targets, job.GetTarget())
	switch {
	case err != nil && !job.GetRelayed():
		return s.askLeader(ctx, job, send, err)
	case err != nil:
		return err
	case job.GetLocate() != nil:
		return send(s.started(defined.String(), ""))
	}
	t, err := s.Repositories().Open(ctx, job.GetTarget(), useOf(job))
	switch {
	case errors.Is(err, ErrOtherRepository) && !job.GetRelayed(): // a leader that lacks the repository makes way
		return s.askLeader(ctx, job, send, err)
	case err != nil:
		return err
	case job.GetRepositoryId() != "" && job.GetRepositoryId() != t.ID():
		return fmt.Errorf("%w: target %q holds the repository %s on node %q, not %.40q: check its location, which all servers must share",
			block.ErrPrecondition, t.Name, t.ID(), s.Node, job.GetRepositoryId())
	case !job.GetRelayed():
		return s.Dispatch(ctx, t, job, send)
	}
	return s.execute(ctx, t, job, send)
}

func useOf(job *metapb.BackupJob) Use {
	switch {
	case job.GetOpen().GetInit():
		return Init
	case job.GetCreate() != nil && job.GetRepositoryId() == "":
		return Write
	}
	return Read
}

// Repositories returns what opens the server's targets.
func (s *Server) Repositories() Repositories {
	return Repositories{s.Targets, s.View, func(ctx context.Context, in *metapb.RecordRepositoryRequest) (string, error) {
		c, err := s.Connect(ctx, "RecordRepository")
		if err != nil {
			return "", err
		}
		defer c.Close()
		return remote.RecordRepository(ctx, c.API, in)
	}, s.elsewhere}
}

// askLeader passes on a job whose target this server lacks, since schedules use the leader's file.
func (s *Server) askLeader(ctx context.Context, job *metapb.BackupJob, send Send, lack error) error {
	leader := s.View().Node(s.Leader())
	switch {
	case leader == nil && errors.Is(lack, block.ErrNotFound):
		return fmt.Errorf("%w: node %q does not define target %q, and knows no Raft leader to ask: try again, or name another server with --server",
			block.ErrUnavailable, s.Node, job.GetTarget())
	case leader == nil || leader.GetName() == s.Node:
		return lack
	}
	started, err := s.relay(ctx, leader, job, job.GetRepositoryId(), send)
	if !started && errors.Is(err, block.ErrNotFound) && !errors.Is(lack, block.ErrNotFound) {
		return lack // this server's unreadable file may define it
	}
	return err
}

func (s *Server) started(location, repositoryID string) *metapb.BackupJobUpdate {
	return &metapb.BackupJobUpdate{Started: &metapb.BackupJobUpdate_Started{Node: s.Node, Location: location, RepositoryId: repositoryID}}
}

// Connection is the cluster as a client of this server sees it.
type Connection struct {
	transfer.Cluster
	client *client.Client
}

// Connect returns a connection that works until term ends, which the caller closes. It allows the
// RPCs that every transfer needs, of which none creates or deletes a volume, and those in more.
//
// It calls as admin:backups@NODE, because only that role may both manage volumes and receive an
// attachment's token. No certificate exists for that name: the server vouches for it.
func (s *Server) Connect(term context.Context, more ...string) (*Connection, error) {
	identity := &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "backups@" + s.Node}
	allowed := append([]string{"GetVolume", "Attach", "Detach", "DiffSnapshots", "UpdateLoad", "ReserveSpace"}, more...)
	c, err := client.Dial([]string{s.Address}, client.WithTLS(s.TLS), client.OnBehalfOf(identity), grpc.WithChainUnaryInterceptor(confine(term, allowed)))
	if err != nil {
		return nil, err
	}
	return &Connection{transfer.Cluster{API: nearby{c, s.Node}, TLS: s.NBD, Notice: func(text string) { s.Log.Info(text) }}, c}, nil
}

// Close closes the connection.
func (c *Connection) Close() error { return c.client.Close() }

// confine allows only some calls. After the term it allows none, so that the cleanup of a job that
// was given up cannot detach its successor.
func confine(term context.Context, allowed []string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		switch rpc := path.Base(method); {
		case !slices.Contains(allowed, rpc):
			return metapb.ToStatus(fmt.Errorf("%w: the cluster's backups and restores may not call %s", block.ErrPermission, rpc))
		case term.Err() != nil:
			return metapb.ToStatus(fmt.Errorf("%w: this server no longer runs the job", block.ErrPermission))
		}
		return invoke(ctx, method, in, out, conn, options...)
	}
}

// nearby lists a node's own NBD port first, so that the data of its jobs stays on it.
type nearby struct {
	*client.Client
	node string
}

func (n nearby) Attach(ctx context.Context, in *metapb.AttachRequest, options ...grpc.CallOption) (*metapb.AttachResponse, error) {
	r, err := n.Client.Attach(ctx, in, options...)
	list := r.GetEndpoints()
	if i := slices.IndexFunc(list, func(e *metapb.Endpoint) bool { return e.GetNode() == n.node && !e.GetUnreachable() }); i > 0 {
		r.Endpoints = slices.Concat(list[i:i+1], list[:i], list[i+1:])
	}
	return r, err
}
