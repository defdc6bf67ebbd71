package access

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ServerOptions returns the options that make a gRPC server accept its connections through g.
func (g *Gate) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.Creds(handshaker{insecure.NewCredentials(), g}), grpc.InTapHandle(g.screen)}
}

// AwaitTurn delays a stranger's call while its host runs too many. leave ends the turn.
func (g *Gate) AwaitTurn(ctx context.Context) (leave func(), err error) {
	if c := connectionOf(ctx); c.stranger {
		return g.strangers.enter(ctx, c.RemoteAddr())
	}
	return func() {}, nil
}

// A stranger is a peer that is anonymous, or was refused at its handshake. It may speak gRPC, to
// enroll or to learn the reason. Its connection stays pending in the Guard, which bounds the number
// and the age of such connections; these limits bound their memory.
const (
	strangerBytes = 128 << 10
	strangerCalls = 4 // that reach a handler
)

// lockoutGrace is how long a connection stays open after its peer was locked out, so that calls in
// progress and the reason can reach the peer.
const lockoutGrace = 2 * time.Second

var errStrangerBytes = fmt.Errorf("%w: a connection without a valid certificate is limited to %d KiB", block.ErrTooLarge, strangerBytes>>10)

// connection is an accepted connection. It is also the credentials.AuthInfo of its calls.
type connection struct {
	net.Conn
	auth     Authenticator
	entry    *socket.Entry
	admitted context.Context // ends when the peer is locked out, for good; its cause is the reason
	lockOut  context.CancelCauseFunc
	unwatch  func()

	stranger        bool
	received, calls int // of a stranger; only gRPC's reader uses them
}

func connectionOf(ctx context.Context) *connection {
	p, _ := grpcpeer.FromContext(ctx)
	return p.AuthInfo.(*connection)
}

// handshaker accepts TLS and plain connections on one port.
type handshaker struct {
	credentials.TransportCredentials
	gate *Gate
}

// ServerHandshake implements credentials.TransportCredentials.
func (h handshaker) ServerHandshake(raw net.Conn) (_ net.Conn, _ credentials.AuthInfo, err error) {
	g := h.gate
	defer context.AfterFunc(g.Lifetime, func() { _ = raw.Close() })() // Stop waits for handshakes
	c := &connection{Conn: raw, auth: g.Authenticator, entry: g.Guard.Enter(raw), unwatch: func() {}}
	c.admitted, c.lockOut = context.WithCancelCause(context.Background())
	if g.Guard.OffersTLS() { // otherwise gRPC's greeting shows a TLS client that TLS is off
		c.Conn, err = c.entry.Negotiate()
	}
	if err == nil {
		err = c.admit()
	}
	if err != nil {
		c.entry.Leave()
		return nil, nil, err
	}
	return c, c, nil
}

// admit keeps the connection for as long as its peer is accepted, or marks it as a stranger's.
func (c *connection) admit() error {
	caller, err := c.identify()
	if c.stranger = err != nil || byAnonymous.contains(caller); c.stranger {
		return nil
	}
	if err := c.entry.Admit(); err != nil {
		return err
	}
	c.unwatch = socket.Watch(c.auth, func() { _, _ = c.identify() })
	context.AfterFunc(c.admitted, func() { time.AfterFunc(lockoutGrace, func() { _ = c.Close() }) })
	return nil
}

// identify returns the peer, or locks it out and returns the reason.
func (c *connection) identify() (caller channel.Caller, err error) {
	switch state := c.entry.State(); {
	case c.admitted.Err() != nil:
		err = context.Cause(c.admitted)
	case state != nil:
		caller.TLS = true
		if caller.Identity, err = c.auth.Identify(state); caller.Identity != nil {
			fingerprint := sha256.Sum256(state.PeerCertificates[0].RawSubjectPublicKeyInfo)
			caller.Fingerprint = fingerprint[:]
		}
	case c.auth.Mode() == metapb.TLSMode_TLS_REQUIRED:
		err = errTLSRequired
	}
	if err != nil {
		c.entry.Refuse(err)
		c.lockOut(err)
	}
	return caller, err
}

// screen refuses a stranger's call before gRPC starts a goroutine or reads the request.
func (g *Gate) screen(ctx context.Context, info *tap.Info) (context.Context, error) {
	c := connectionOf(ctx)
	if !c.stranger {
		return ctx, nil
	}
	if _, err := g.Authorize(ctx, info.FullMethodName); err != nil {
		c.entry.Refuse(metapb.FromStatus(err))
		return ctx, metapb.ToStatus(err)
	}
	if c.calls++; c.calls > strangerCalls {
		return ctx, channel.ErrCallLimit
	}
	return ctx, nil
}

func (c *connection) Read(p []byte) (int, error) {
	if !c.stranger {
		return c.Conn.Read(p)
	}
	if c.received >= strangerBytes {
		return 0, errStrangerBytes
	}
	n, err := c.Conn.Read(p[:min(len(p), strangerBytes-c.received)])
	c.received += n
	return n, err
}

func (c *connection) Close() error {
	c.unwatch()
	c.entry.Leave()
	return c.Conn.Close()
}

// AuthType implements credentials.AuthInfo.
func (*connection) AuthType() string { return "gabion" }

// strangerCallsPerHost bounds the calls that one host runs on a server without a certificate, so
// that it cannot occupy all of the leader's token reviews. Further calls wait; the Guard bounds
// their number and age.
const strangerCallsPerHost = 2

// strangerHosts admits those calls. The zero value is ready for use.
type strangerHosts struct {
	mu    sync.Mutex
	hosts map[string]*strangerHost // those with a running or waiting call
}

type strangerHost struct {
	running chan struct{}
	calls   int
}

// enter waits for one of the host's slots, and holds it until leave.
func (s *strangerHosts) enter(ctx context.Context, from net.Addr) (leave func(), err error) {
	name, _, _ := net.SplitHostPort(from.String())
	h := s.count(name, 1)
	select {
	case h.running <- struct{}{}:
		return func() {
			<-h.running
			s.count(name, -1)
		}, nil
	case <-ctx.Done():
		s.count(name, -1)
		return nil, fmt.Errorf("%w: host %s is running %d enrollments already: try again", block.ErrUnavailable, name, strangerCallsPerHost)
	}
}

func (s *strangerHosts) count(name string, more int) *strangerHost {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hosts == nil {
		s.hosts = map[string]*strangerHost{}
	}
	h := s.hosts[name]
	if h == nil {
		h = &strangerHost{running: make(chan struct{}, strangerCallsPerHost)}
		s.hosts[name] = h
	}
	if h.calls += more; h.calls == 0 {
		delete(s.hosts, name)
	}
	return h
}
