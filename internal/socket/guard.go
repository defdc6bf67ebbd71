package socket

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// maxPending limits a port's connections that are not admitted yet. They also get at most one
	// pendingShare-th of the process's file descriptors.
	maxPending   = 2048
	pendingShare = 16
	pendingTime  = 10 * time.Second // from the accept until the admission
	logInterval  = time.Second      // between two logged refusals
)

var (
	errEvicted = errors.New("too many connections are waiting to authenticate")
	errLate    = errors.New("the peer did not authenticate in time")
)

// Guard applies a Policy to the incoming connections of one port. It bounds those that are not
// admitted yet, and closes admitted ones when the policy turns against them. It is safe for
// concurrent use. A nil Guard admits every connection and offers no TLS.
type Guard struct {
	policy   Policy
	log      *slog.Logger
	limit    int
	timeout  time.Duration
	stop     func()
	refusals atomic.Uint64

	mu       sync.Mutex
	pending  Pending[*Entry]
	admitted map[*Entry]struct{}
	loggedAt time.Time
}

// NewGuard returns a Guard, which the caller must close, or nil if the policy is nil.
func NewGuard(policy Policy, log *slog.Logger) *Guard {
	if policy == nil {
		return nil
	}
	g := &Guard{policy: policy, log: log, limit: maxPending, timeout: pendingTime, admitted: map[*Entry]struct{}{}}
	var files unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &files) == nil {
		g.limit = int(min(maxPending, files.Cur/pendingShare))
	}
	g.stop = Watch(policy, g.review)
	return g
}

// Close stops following the policy. The port closes its own connections.
func (g *Guard) Close() {
	if g != nil {
		g.stop()
	}
}

// Policy returns the policy, or nil.
func (g *Guard) Policy() Policy {
	if g == nil {
		return nil
	}
	return g.policy
}

// OffersTLS reports whether the port accepts TLS handshakes now.
func (g *Guard) OffersTLS() bool { return g != nil && g.policy.ServerTLS() != nil }

// Refusals returns how many connections the Guard has refused or closed.
func (g *Guard) Refusals() uint64 {
	if g == nil {
		return 0
	}
	return g.refusals.Load()
}

// Plain returns the number of admitted connections without TLS, and their distinct hosts in order.
func (g *Guard) Plain() (count int, hosts []string) {
	if g == nil {
		return 0, nil
	}
	for _, e := range g.entries() {
		if e.State() == nil {
			hosts = append(hosts, hostOf(e.conn.RemoteAddr()))
		}
	}
	slices.Sort(hosts)
	return len(hosts), slices.Compact(hosts)
}

// Enter registers a newly accepted connection as pending, without blocking. Unless it is admitted,
// the Guard closes it after ten seconds, or earlier to make room. The caller must call Leave.
func (g *Guard) Enter(conn net.Conn) *Entry {
	e := g.Track(conn)
	if g == nil {
		return e
	}
	var evicted *Entry
	g.mu.Lock()
	e.timer = time.AfterFunc(g.timeout, e.expire)
	if g.pending.Add(e, conn.RemoteAddr(), time.Now()); g.pending.Len() > g.limit {
		evicted = g.pending.Evict()
	}
	g.mu.Unlock()
	if evicted != nil {
		evicted.expel(errEvicted)
	}
	return e
}

// Track is Enter without the bound and the timeout. It serves a port that keeps its own Pending,
// because its peers must prove more than Admit checks.
func (g *Guard) Track(conn net.Conn) *Entry { return &Entry{guard: g, conn: conn} }

func (g *Guard) entries() []*Entry {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Collect(maps.Keys(g.admitted))
}

// review closes the connections that the policy no longer admits.
func (g *Guard) review() {
	for _, e := range g.entries() {
		if err := g.policy.Admit(e.State()); err != nil {
			e.expel(err)
		}
	}
}

// admit moves a connection from pending to admitted. It asks the policy under the lock, so that a
// review cannot miss a connection that was admitted just before a change.
func (g *Guard) admit(e *Entry) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.policy.Admit(e.State()); err != nil {
		return err
	}
	if _, again := g.admitted[e]; !again && e.timer != nil && !g.pending.Remove(e) {
		return net.ErrClosed
	}
	e.stopTimer()
	g.admitted[e] = struct{}{}
	return nil
}

func (g *Guard) refused(conn net.Conn, reason error) {
	total := g.refusals.Add(1)
	for _, closed := range []error{net.ErrClosed, io.EOF, syscall.ECONNRESET, syscall.EPIPE} {
		if errors.Is(reason, closed) { // either side stopped during the handshake
			return
		}
	}
	g.mu.Lock()
	due := time.Since(g.loggedAt) >= logInterval
	if due {
		g.loggedAt = time.Now()
	}
	g.mu.Unlock()
	if due {
		g.log.Warn("refused a connection", "local", conn.LocalAddr().String(), "remote", conn.RemoteAddr().String(),
			"refusals", total, "err", reason)
	}
}

const handshakeRecord = 22 // the first byte that a TLS client sends

var errTLSOff = errors.New("the peer asks for TLS, which is not enabled on this server")

// Entry is an incoming connection in the care of a Guard.
type Entry struct {
	guard *Guard
	conn  net.Conn
	timer *time.Timer // guarded by the Guard's mu; nil after Track

	state   atomic.Pointer[tls.ConnectionState]
	onClose atomic.Pointer[func(reason error)]
	refused atomic.Bool
}

// State returns the result of the TLS handshake, always as the same pointer, or nil without one.
func (e *Entry) State() *tls.ConnectionState { return e.state.Load() }

// OnClose sets a function that the Guard calls just before it closes the connection. It must not
// block, and may run within another connection's Enter.
func (e *Entry) OnClose(f func(reason error)) { e.onClose.Store(&f) }

// Negotiate waits for the peer's first byte. If that starts a TLS handshake, Negotiate completes it
// and returns a *TLSConn. Otherwise it returns the original connection, with nothing consumed.
func (e *Entry) Negotiate() (net.Conn, error) {
	if e.guard == nil {
		return e.conn, nil
	}
	asked, err := StartsTLS(e.conn)
	if err != nil {
		return nil, err
	}
	if !asked {
		return e.conn, nil
	}
	secured, err := e.StartTLS()
	if err != nil {
		return nil, err
	}
	return secured, nil
}

// StartTLS runs the server's side of a TLS handshake. The caller must hold no unprocessed input,
// and must call Admit afterwards, even if the connection was admitted before.
func (e *Entry) StartTLS() (*TLSConn, error) {
	var config *tls.Config
	if e.guard != nil {
		config = e.guard.policy.ServerTLS()
	}
	if config == nil {
		e.Refuse(errTLSOff)
		return nil, errTLSOff
	}
	config = config.Clone()
	config.SessionTicketsDisabled = true // a kernel device fails on any record that is not data
	ctx, cancel := context.WithTimeout(context.Background(), e.guard.timeout)
	defer cancel()
	secured, err := handshake(ctx, e.conn, config, tls.Server)
	if err != nil {
		e.Refuse(err)
		return nil, err
	}
	e.state.Store(secured.State())
	return secured, nil
}

// Admit asks the policy. If it agrees, the connection is no longer pending, and stays open for as
// long as the policy agrees. A refusal changes nothing, so the caller can send its text to the peer.
func (e *Entry) Admit() error {
	if e.guard == nil {
		return nil
	}
	err := e.guard.policy.Admit(e.State()) // the first call verifies the chain: keep it off the lock
	if err == nil {
		err = e.guard.admit(e)
	}
	if err != nil {
		e.Refuse(err)
	}
	return err
}

// Transfer leaves this Guard and enters another with the same TLS state and OnClose function. It
// serves a connection that turns out to fall under another policy. See Guard.Track.
func (e *Entry) Transfer(to *Guard) *Entry {
	e.Leave()
	next := to.Track(e.conn)
	next.state.Store(e.State())
	next.onClose.Store(e.onClose.Load())
	return next
}

// Refuse counts and logs a refusal, at most once per connection. It does not close the connection.
func (e *Entry) Refuse(reason error) {
	if e.guard != nil && !e.refused.Swap(true) {
		e.guard.refused(e.conn, reason)
	}
}

// Leave makes the Guard forget the connection. It may be called again.
func (e *Entry) Leave() {
	if g := e.guard; g != nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		e.stopTimer()
		g.pending.Remove(e)
		delete(g.admitted, e)
	}
}

func (e *Entry) stopTimer() {
	if e.timer != nil {
		e.timer.Stop()
	}
}

func (e *Entry) expire() {
	e.guard.mu.Lock()
	pending := e.guard.pending.Remove(e)
	e.guard.mu.Unlock()
	if pending {
		e.expel(errLate)
	}
}

func (e *Entry) expel(reason error) {
	e.Leave()
	e.Refuse(reason)
	if f := e.onClose.Load(); f != nil {
		(*f)(reason)
	}
	_ = e.conn.Close()
}

// StartsTLS waits for a socket's next byte, and reports whether it starts a TLS handshake. It consumes
// nothing.
func StartsTLS(conn net.Conn) (bool, error) {
	raw, err := rawOf(conn)
	if err != nil {
		return false, err
	}
	var first [1]byte
	var n int
	var failure error
	err = raw.Read(func(fd uintptr) bool {
		n, _, failure = unix.Recvfrom(int(fd), first[:], unix.MSG_PEEK)
		return !errors.Is(failure, unix.EAGAIN)
	})
	if n < 1 {
		return false, cmp.Or(err, failure, io.EOF)
	}
	return first[0] == handshakeRecord, nil
}
