package link

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Config configures a Server.
type Config struct {
	Cluster block.ClusterID
	// Open finds the requested replica without writing anything. It is called once per connection
	// and must return a separate handle each time, because a handle holds the fence ticket of its seal.
	Open func(ctx context.Context, h Hello) (replicaio.Local, error)
	Log  *slog.Logger
	// Fault delays or fails requests at "link.request", with the volume's id; nil in production.
	Fault *fault.Set
	// Guard authenticates the connections; nil admits all, without TLS.
	Guard *socket.Guard
	// Budget is the memory that the Server shares with the rest of its process; nil gives it 512 MiB
	// of its own.
	Budget *budget.Budget
}

const (
	maxConnections = 16384
	handshakeTime  = 10 * time.Second // from the accept until the server's greeting
)

// Server exposes the replicas on this node's disks to primaries on other nodes.
type Server struct {
	counters
	cfg     Config
	pools   buffer.Pools
	jobs    sync.Pool
	running sync.WaitGroup // connections

	mu        sync.Mutex
	closing   bool
	listeners []net.Listener         // some may be closed
	conns     map[*conn]block.DiskID // the id is zero until the client's greeting arrives
	named     map[linkName]*conn
}

// New returns a Server. Call Serve to accept connections.
func New(cfg Config) *Server {
	if cfg.Budget == nil {
		cfg.Budget = budget.New(budget.Default)
	}
	return &Server{
		cfg: cfg, jobs: sync.Pool{New: func() any { return new(job) }},
		conns: map[*conn]block.DiskID{}, named: map[linkName]*conn{},
	}
}

// Serve accepts connections from ln, and closes ln when it returns. It returns nil if ctx ends or
// Shutdown is called, and an error otherwise. Accepted connections stay open until Shutdown.
func (s *Server) Serve(ctx context.Context, ln net.Listener) error {
	if !s.enter(ln) {
		_ = ln.Close()
		return fmt.Errorf("link: serve %s: %w", ln.Addr(), block.ErrShutdown)
	}
	if err := socket.Accept(ctx, ln, s.cfg.Log, s.accept); err != nil {
		return fmt.Errorf("link: accept on %s: %w", ln.Addr(), err)
	}
	return nil
}

func (s *Server) enter(ln net.Listener) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closing {
		s.listeners = append(s.listeners, ln)
	}
	return !s.closing
}

// accept registers a connection and starts its reader.
func (s *Server) accept(nc net.Conn) {
	c, err := newConn(s, nc)
	if err != nil { // the connection has already ended
		_ = nc.Close()
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing || len(s.conns) >= maxConnections {
		c.close()
		c.entry.Leave()
		return
	}
	s.conns[c] = block.DiskID{}
	s.connections.Add(1)
	s.running.Go(c.serve)
}

// leadsTo records which disk a connection uses.
func (s *Server) leadsTo(c *conn, disk block.DiskID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns[c] = disk
}

// DiskChanged closes the connections to a disk that failed or recovered. Otherwise an idle primary
// would count on those replicas until its next request.
func (s *Server) DiskChanged(disk block.DiskID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c, d := range s.conns {
		if d == disk {
			c.close()
		}
	}
}

func (s *Server) gone(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	delete(s.named, c.name)
	s.connections.Add(-1)
}

// Shutdown closes listeners and connections, and waits for all started replica operations. If ctx
// ends first, the error says how many connections still wait for a disk. It may be called again.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	s.closing = true
	for _, ln := range s.listeners {
		_ = ln.Close()
	}
	for c := range s.conns {
		c.close()
	}
	s.mu.Unlock()
	if !wait.For(ctx, s.running.Wait) {
		return fmt.Errorf("link: shutdown: %w: %d connections wait for their disks: %w", block.ErrUnavailable, s.Stats().Connections, ctx.Err())
	}
	return nil
}

// Stats holds the counters of a Dialer or Server since its creation.
type Stats struct {
	Connections int    // open now
	Accepted    uint64 // connections that passed the handshake
	Requests    uint64 // sent by a Dialer's clients, or served; without pings
	Received    uint64 // bytes
	Sent        uint64 // bytes
}

type counters struct {
	connections                        atomic.Int64
	accepted, requests, received, sent atomic.Uint64
}

// Stats may be called at any time.
func (c *counters) Stats() Stats {
	return Stats{
		Connections: int(c.connections.Load()), Accepted: c.accepted.Load(), Requests: c.requests.Load(),
		Received: c.received.Load(), Sent: c.sent.Load(),
	}
}

// linkName is the random number by which a trunk finds a link. See TRUNKS.md.
type linkName [16]byte

var errLinkGone = fmt.Errorf("%w: the connection of this channel has ended", block.ErrUnavailable)

// setName replaces the name of a link.
func (s *Server) setName(c *conn, name linkName) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.named, c.name)
	c.name, s.named[name] = name, c
}

// bind makes a channel stand for the named link, for all later requests.
func (c *conn) bind(channel uint16, name linkName) error {
	c.srv.mu.Lock()
	link := c.srv.named[name]
	c.srv.mu.Unlock()
	if link == nil || link.disk != c.disk {
		return errLinkGone
	}
	if c.channels == nil {
		c.channels = map[uint16]*conn{}
	}
	c.channels[channel] = link
	return nil
}
