package nbd

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
)

// Config configures a Server. Exports is required; a zero number selects the default.
type Config struct {
	Exports Exports
	Log     *slog.Logger // default: discards
	Fault   *fault.Set   // default: no fault points

	// Observe returns the Observer of a connection that has opened a volume, given the volume's id. The
	// connection calls release when it has ended. A relayed session is not observed, because its relay
	// counts it. The default is to observe nothing.
	Observe func(volume string) (o Observer, release func())

	// Guard decides which TCP clients are served, and RelayGuard which peers may relay sessions.
	// Set both or neither; the caller closes them. The default is to admit all and offer no TLS.
	Guard, RelayGuard *socket.Guard
	// Authorize returns why a TLS client may not open or describe an export. Its context and its errors
	// are like those of Exports. The default is to allow all.
	Authorize func(ctx context.Context, name string, client *tls.ConnectionState) error

	MaxConnections int // default 4096
	MaxHandshakes  int // half-open connections, default 256
	MaxRequests    int // in flight per connection, default 1024

	HandshakeTimeout time.Duration // for the client's part of a handshake, default 10 s
	OpenTimeout      time.Duration // for one call of Exports, default 30 s
	MoveTimeout      time.Duration // for reopening an export after a handover; default 10 s
	FailoverTimeout  time.Duration // replaces MoveTimeout for a resumable stream or a patient client, default 10 min
	// StallTimeout limits how long a client may read no byte of a waiting reply, or take to finish
	// sending a request. The default is 60 s.
	StallTimeout time.Duration

	// ConnectionBytes limits the bytes in flight per connection and direction. The default is 128
	// MiB, and the minimum block.MaxPayload.
	ConnectionBytes int64
	// Budget limits the bytes in flight on all connections. The Server may share it with the rest of
	// its process. The default is 512 MiB of its own.
	Budget *budget.Budget

	// BootTime is a monotonic clock that includes time in suspend. The default is CLOCK_BOOTTIME.
	BootTime func() time.Duration
}

func (c *Config) defaults() error {
	if c.Exports == nil {
		return fmt.Errorf("nbd: %w: Config.Exports is required", block.ErrInvalid)
	}
	if (c.Guard == nil) != (c.RelayGuard == nil) {
		return fmt.Errorf("nbd: %w: Config.Guard and Config.RelayGuard must be set together", block.ErrInvalid)
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.BootTime == nil {
		c.BootTime = clock.Boot
	}
	c.MaxConnections = cmp.Or(c.MaxConnections, 4096)
	c.MaxHandshakes = cmp.Or(c.MaxHandshakes, 256)
	c.MaxRequests = cmp.Or(c.MaxRequests, 1024)
	c.HandshakeTimeout = cmp.Or(c.HandshakeTimeout, 10*time.Second)
	c.OpenTimeout = cmp.Or(c.OpenTimeout, 30*time.Second)
	c.MoveTimeout = cmp.Or(c.MoveTimeout, 10*time.Second)
	c.FailoverTimeout = cmp.Or(c.FailoverTimeout, 10*time.Minute)
	c.StallTimeout = cmp.Or(c.StallTimeout, 60*time.Second)
	c.ConnectionBytes = cmp.Or(c.ConnectionBytes, 128<<20)
	if c.ConnectionBytes < block.MaxPayload {
		return fmt.Errorf("nbd: %w: ConnectionBytes must be at least %d, or the largest request would wait for ever",
			block.ErrInvalid, block.MaxPayload)
	}
	if c.Budget == nil {
		c.Budget = budget.New(budget.Default)
	}
	if min(c.MaxConnections, c.MaxHandshakes, c.MaxRequests) < 1 ||
		min(c.HandshakeTimeout, c.OpenTimeout, c.MoveTimeout, c.FailoverTimeout, c.StallTimeout) < 0 {
		return fmt.Errorf("nbd: %w: a limit of Config is negative", block.ErrInvalid)
	}
	return nil
}

// Server serves exports to any number of connections from any number of
// listeners. Create it with New, end it with Shutdown. Safe for concurrent use.
type Server struct {
	cfg      Config
	now      func() time.Duration // the monotonic clock of requests
	pools    buffer.Pools
	requests sync.Pool // of *request
	noise    *rate.Limiter
	quiet    atomic.Int64 // log lines suppressed by noise

	spinners *spinners
	loops    *loopSet
	crowd    crowd

	beat  atomic.Int64  // boot time of the last heartbeat, nanoseconds
	stall atomic.Uint64 // stalls so far; see heartbeat.go
	// suspectUntil is the boot time until which a read may return bytes from the last long stall.
	suspectUntil atomic.Int64

	mu        sync.Mutex
	listeners []net.Listener // some may be closed
	conns     map[*conn]struct{}
	halfOpen  socket.Pending[*conn] // at most MaxHandshakes
	stopBeat  context.CancelFunc    // nil until the heartbeat runs
	flooded   bool                  // handshakes are stuck, so new connections evict at once
	closing   bool

	running   sync.WaitGroup // readers and the goroutines that they started
	heartbeat sync.WaitGroup
}

// New checks the configuration. Nothing runs before Serve.
func New(c Config) (*Server, error) {
	if err := c.defaults(); err != nil {
		return nil, err
	}
	start := time.Now()
	return &Server{
		cfg:      c,
		now:      func() time.Duration { return time.Since(start) },
		requests: sync.Pool{New: func() any { return new(request) }},
		noise:    rate.NewLimiter(rate.Every(time.Second), 10),
		conns:    map[*conn]struct{}{},
		spinners: newSpinners(),
		loops:    newLoopSet(runtime.GOMAXPROCS(0)),
	}, nil
}

// Serve accepts TCP or UNIX connections on ln, and closes ln on return. It returns nil when ctx
// ends or Shutdown is called, and an error otherwise. Accepted connections stay open until
// Shutdown.
func (s *Server) Serve(ctx context.Context, ln net.Listener) error {
	if !s.enter(ln) {
		_ = ln.Close()
		return fmt.Errorf("nbd: serve %s: %w", ln.Addr(), block.ErrShutdown)
	}
	if err := socket.Accept(ctx, ln, s.cfg.Log, s.accepted); err != nil {
		return fmt.Errorf("nbd: accept on %s: %w", ln.Addr(), err)
	}
	return nil
}

func (s *Server) enter(ln net.Listener) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return false
	}
	s.listeners = append(s.listeners, ln)
	if s.stopBeat == nil {
		var ctx context.Context
		ctx, s.stopBeat = context.WithCancel(context.Background())
		s.beat.Store(int64(s.cfg.BootTime()))
		s.heartbeat.Go(func() { wait.Every(ctx, beatEvery, s.beatOnce) })
		s.heartbeat.Go(func() { wait.Every(ctx, relaywire.KeepaliveInterval, s.keepalives) })
	}
	return true
}

// accepted registers a connection and starts its reader. At the limit it evicts the oldest
// half-open connection of the busiest host, so that silent peers cannot lock out real clients.
func (s *Server) accepted(nc net.Conn) {
	s.awaitHandshakeSlot()
	c, err := newConn(s, nc)
	if err != nil {
		_ = nc.Close()
		s.noisy(slog.LevelWarn, "cannot serve a connection", "remote", nc.RemoteAddr().String(), "err", err)
		return
	}
	c.acceptedAt = time.Now()
	var oldest *conn
	s.mu.Lock()
	if s.halfOpen.Len() >= s.cfg.MaxHandshakes || len(s.conns) >= s.cfg.MaxConnections && s.halfOpen.Len() > 0 {
		oldest = s.halfOpen.Evict()
	}
	full := s.closing || oldest == nil && len(s.conns) >= s.cfg.MaxConnections
	if !full {
		s.conns[c] = struct{}{}
		s.halfOpen.Add(c, c.nc.RemoteAddr(), c.acceptedAt)
		s.running.Go(c.serve)
	}
	s.mu.Unlock()
	if oldest != nil {
		oldest.abort(errPushedOut)
	}
	if full {
		c.closeSocket()
		s.noisy(slog.LevelWarn, "connection refused: the connection limit is reached", "limit", s.cfg.MaxConnections)
	}
}

// named removes c from the half-open list: it has sent an export name and awaits the server.
func (s *Server) named(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.halfOpen.Remove(c)
}

// unnamed makes c the newest half-open connection again. It has not opened the export that it
// named, so it may be an unauthorized client.
func (s *Server) unnamed(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.halfOpen.Add(c, c.nc.RemoteAddr(), c.acceptedAt)
}

func (s *Server) gone(c *conn) {
	s.named(c)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
}

func (s *Server) snapshot() []*conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.conns))
}

// Shutdown stops the server gracefully. It stops accepting, closes half-open connections, and stops
// reading from the others. Requests already passed to a Device are finished and answered, the rest
// are dropped (see DESIGN.md, Closing), and every connection is closed. If ctx ends first, replies
// that clients do not read are abandoned, and the error reports the connections whose Device has
// not finished. It may be called again.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	s.closing = true
	if s.stopBeat != nil {
		s.stopBeat()
	}
	for _, ln := range s.listeners {
		_ = ln.Close()
	}
	s.mu.Unlock()
	for _, c := range s.snapshot() {
		c.end(errShutdown)
	}
	ended := func() { s.running.Wait(); s.heartbeat.Wait() } // returns with the last connection
	if wait.For(ctx, ended) {
		return nil
	}
	for _, c := range s.snapshot() {
		c.abort(errShutdown)
	}
	grace, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if !wait.For(grace, ended) {
		return fmt.Errorf("nbd: shutdown: %d connections wait for their devices to finish: %w", len(s.snapshot()), ctx.Err())
	}
	return nil
}

// Stats is a snapshot of a server's counters.
type Stats struct {
	Connections   int   // including HalfOpen
	HalfOpen      int   // connections that have not yet sent an export name
	PayloadBytes  int64 // write payloads in flight
	ReplyBytes    int64 // read data in flight
	Stalls        uint64
	SilencedLines int64 // log lines suppressed by rate limiting
}

// Stats may be called at any time.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	st := Stats{Connections: len(s.conns), HalfOpen: s.halfOpen.Len()}
	s.mu.Unlock()
	used := s.cfg.Budget.Usage(budget.Direct, budget.Relayed)
	st.PayloadBytes, st.ReplyBytes = used.Payloads, used.Replies
	st.Stalls, st.SilencedLines = s.stall.Load(), s.quiet.Load()
	return st
}

// noisy logs events that any client can cause, limited to one line a second with bursts of ten.
func (s *Server) noisy(level slog.Level, msg string, args ...any) {
	if s.noise.Allow() {
		s.cfg.Log.Log(context.Background(), level, msg, args...)
	} else {
		s.quiet.Add(1)
	}
}

// The reasons for which a server itself ends a connection.
var (
	errShutdown  = fmt.Errorf("nbd: %w", block.ErrShutdown)
	errPushedOut = errors.New("nbd: too many unfinished handshakes; closing the oldest")
)

// awaitHandshakeSlot delays accepting while recent clients occupy all handshake slots, so that a
// burst waits in the listen queue and no client is evicted. Once the oldest has used a tenth of its
// timeout, the server assumes a flood and evicts without delay until half of the slots are free.
func (s *Server) awaitHandshakeSlot() {
	for s.busyWithHandshakes() {
		time.Sleep(time.Millisecond)
	}
}

func (s *Server) busyWithHandshakes() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := s.halfOpen.Len(); n < s.cfg.MaxHandshakes {
		s.flooded = s.flooded && n > s.cfg.MaxHandshakes/2
		return false
	}
	_, accepted := s.halfOpen.Next()
	s.flooded = s.flooded || time.Since(accepted) >= s.cfg.HandshakeTimeout/10
	return !s.flooded && !s.closing
}
