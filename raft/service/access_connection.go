package service

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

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
	auth    Authenticator // nil: every peer is plain
	entry   *socket.Entry
	life    context.Context // ends when the peer is locked out, for good; its cause is the reason
	lockOut context.CancelCauseFunc
	unwatch func()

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
	service *Service
}

// ServerHandshake implements credentials.TransportCredentials.
func (h handshaker) ServerHandshake(raw net.Conn) (_ net.Conn, _ credentials.AuthInfo, err error) {
	s := h.service
	defer context.AfterFunc(s.life, func() { _ = raw.Close() })() // Stop waits for handshakes
	c := &connection{Conn: raw, auth: s.config.Authenticator, entry: s.config.Guard.Enter(raw), unwatch: func() {}}
	c.life, c.lockOut = context.WithCancelCause(context.Background())
	if s.config.Guard.OffersTLS() { // otherwise gRPC's greeting shows a TLS client that TLS is off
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
	if err := c.entry.Admit(); err != nil || c.auth == nil {
		return err
	}
	c.unwatch = socket.Watch(c.auth, func() { _, _ = c.identify() })
	context.AfterFunc(c.life, func() { time.AfterFunc(lockoutGrace, func() { _ = c.Close() }) })
	return nil
}

// identify returns the peer, or locks it out and returns the reason.
func (c *connection) identify() (caller channel.Caller, err error) {
	switch state := c.entry.State(); {
	case c.life.Err() != nil:
		err = context.Cause(c.life)
	case c.auth == nil:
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
func (s *Service) screen(ctx context.Context, info *tap.Info) (context.Context, error) {
	c := connectionOf(ctx)
	if !c.stranger {
		return ctx, nil
	}
	if _, err := s.authorize(ctx, info.FullMethodName); err != nil {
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
