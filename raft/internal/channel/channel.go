// Package channel is the gRPC connection to one metadata server. It follows a TLS policy that can
// change, and defines how callers and refusals cross the wire.
package channel

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/metapb"
)

var (
	errClosed       = status.Error(codes.Canceled, "the client is closed")
	errReplaced     = status.Error(codes.Unavailable, "the connection to the metadata server was replaced")
	errNotConnected = errors.New("not connected")
)

// Channel implements grpc.ClientConnInterface. It replaces its connection when the policy turns
// from plain to TLS, and after a refusal, since the next handshake may have a newer certificate.
// Unary calls finish on the old connection. Streams end as unavailable, and their callers resume.
type Channel struct {
	address string
	policy  socket.DialPolicy // nil: plain
	options []grpc.DialOption

	life context.Context
	stop func()
	wait sync.WaitGroup

	mu      sync.Mutex
	current *connection
}

// connection is one gRPC connection, which gRPC redials by itself.
type connection struct {
	*grpc.ClientConn
	security *Credentials
	plain    bool           // the policy offered no TLS when the connection was created
	calls    sync.WaitGroup // grows only under Channel.mu, and only until retired ends
	retired  context.Context
	retire   func()
}

// New returns a channel to HOST:PORT. It does not connect before it is used. If the address is
// malformed, it also returns a channel, whose calls all fail.
func New(address string, policy socket.DialPolicy, options ...grpc.DialOption) (*Channel, error) {
	c := &Channel{address: address, policy: policy, options: slices.Clip(options)}
	c.life, c.stop = context.WithCancel(context.Background())
	return c, c.replace()
}

// Close ends all connections; calls in progress fail.
func (c *Channel) Close() {
	c.mu.Lock()
	c.stop()
	c.mu.Unlock()
	c.wait.Wait()
}

// DialsTLS reports whether all calls from now on use TLS.
func (c *Channel) DialsTLS() bool {
	if c.policy == nil {
		return false
	}
	config, err := c.policy.ClientTLS()
	return err == nil && config != nil
}

// replace creates the next connection. The caller holds mu.
func (c *Channel) replace() (err error) {
	conn := &connection{security: &Credentials{Policy: c.policy}, plain: !c.DialsTLS()}
	options := c.options
	if c.policy != nil {
		options = append(options, grpc.WithTransportCredentials(conn.security))
	}
	if conn.ClientConn, err = grpc.NewClient("passthrough:///"+c.address, options...); err != nil {
		return err
	}
	conn.retired, conn.retire = context.WithCancel(c.life)
	c.current = conn
	c.wait.Go(func() {
		c.awaitRetirement(conn)
		c.drain(conn)
	})
	return nil
}

// awaitRetirement returns when a connection takes no more calls. It also retires an idle plain
// connection, which would keep the cluster from requiring TLS.
func (c *Channel) awaitRetirement(conn *connection) {
	for conn.retired.Err() == nil {
		var changed <-chan struct{}
		if c.policy != nil && conn.plain {
			changed = c.policy.Changed()
		}
		c.retireIfPlain(conn)
		select {
		case <-changed:
		case <-conn.retired.Done():
		}
	}
}

func (c *Channel) retireIfPlain(conn *connection) {
	if conn.plain && c.DialsTLS() {
		conn.retire()
	}
}

// drain closes a retired connection after its last unary call, or when the channel closes.
func (c *Channel) drain(conn *connection) {
	c.mu.Lock()
	if c.current == conn {
		c.current = nil
	}
	c.mu.Unlock()
	closeOnce := sync.OnceFunc(func() { _ = conn.Close() })
	defer context.AfterFunc(c.life, closeOnce)()
	conn.calls.Wait()
	closeOnce()
}

// acquire returns the connection for a new call, which ends with calls.Done.
func (c *Channel) acquire() (*connection, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.life.Err() != nil {
		return nil, errClosed
	}
	if c.current != nil {
		c.retireIfPlain(c.current)
	}
	if c.current == nil || c.current.retired.Err() != nil {
		if err := c.replace(); err != nil {
			return nil, fmt.Errorf("%w: server %q: %w", block.ErrUnavailable, c.address, err)
		}
	}
	c.current.calls.Add(1)
	return c.current, nil
}

// Ready returns when the channel can carry a call. If a handshake prevented that, the error is a
// refusal or a *HandshakeError.
func (c *Channel) Ready(ctx context.Context) error {
	conn, err := c.acquire()
	if err != nil {
		return err
	}
	defer conn.calls.Done()
	for {
		state := conn.GetState()
		switch state {
		case connectivity.Ready:
			return nil
		case connectivity.TransientFailure, connectivity.Shutdown:
			return conn.whyDown()
		case connectivity.Idle:
			conn.Connect()
		}
		if !conn.WaitForStateChange(ctx, state) {
			return ctx.Err()
		}
	}
}

func (c *connection) whyDown() error {
	switch failure := c.security.failure.Load(); {
	case failure == nil:
		return errNotConnected
	case failure.definite():
		return c.check(Refusal(failure))
	default:
		return failure
	}
}

// check retires the connection if err says that it takes no more calls, and returns err.
func (c *connection) check(err error) error {
	if IsRefusal(err) || errors.Is(err, ErrCallLimit) {
		c.retire()
	}
	return err
}

// Invoke implements grpc.ClientConnInterface. After ErrCallLimit it repeats the call on a new
// connection.
func (c *Channel) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	invoke := func(conn *connection) error { return conn.Invoke(ctx, method, args, reply, opts...) }
	if err := c.call(invoke); !errors.Is(err, ErrCallLimit) {
		return err
	}
	return c.call(invoke)
}

func (c *Channel) call(invoke func(*connection) error) error {
	conn, err := c.acquire()
	if err != nil {
		return err
	}
	defer conn.calls.Done()
	return conn.check(invoke(conn))
}

// NewStream implements grpc.ClientConnInterface.
func (c *Channel) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	conn, err := c.acquire()
	if err != nil {
		return nil, err
	}
	defer conn.calls.Done()
	opened, err := conn.NewStream(ctx, desc, method, opts...)
	if err != nil {
		return nil, err
	}
	return stream{opened, func(err error) error {
		if status.Code(err) == codes.Canceled && conn.retired.Err() != nil && ctx.Err() == nil && c.life.Err() == nil {
			return errReplaced
		}
		return conn.check(err)
	}}, nil
}

// stream passes the errors of a stream through explain.
type stream struct {
	grpc.ClientStream
	explain func(error) error
}

func (s stream) RecvMsg(m any) error { return s.explain(s.ClientStream.RecvMsg(m)) }

// Refusal returns the status which says that one side does not accept the other's certificate, or
// its lack of one. The call was not executed, and another server or connection may accept it.
// Clients of every release read it as block.ErrPermission. It carries the reason's details.
func Refusal(reason error) error {
	s := status.New(codes.Unauthenticated, reason.Error())
	for _, d := range status.Convert(metapb.ToStatus(reason)).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && len(info.Metadata) > 0 {
			info.Domain = detail.RefusalDomain
			if detailed, err := s.WithDetails(info); err == nil {
				s = detailed
			}
		}
	}
	return s.Err()
}

// IsRefusal recognises a Refusal, also after metapb.FromStatus.
func IsRefusal(err error) bool {
	if e, ok := errors.AsType[*metapb.Error](err); ok {
		return e.Code() == codes.Unauthenticated
	}
	return status.Code(err) == codes.Unauthenticated
}

// ErrCallLimit answers a call on a connection that has made all the calls that a peer without a
// valid certificate may make. The call was not executed, and a new connection accepts it.
var ErrCallLimit = status.Error(codes.Unavailable, "a connection without a valid certificate is limited to a few calls: connect again")

// Credentials are a client's credentials.TransportCredentials. They ask the policy at every
// handshake.
type Credentials struct {
	Policy  socket.DialPolicy
	failure atomic.Pointer[HandshakeError] // of the last handshake; gRPC's state omits it
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *Credentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.handshake(ctx, authority, raw)
	if err != nil {
		c.failure.Store(&HandshakeError{authority, err})
		return nil, nil, err
	}
	c.failure.Store(nil)
	return conn, info, nil
}

func (c *Credentials) handshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := c.Policy.ClientTLS()
	if err != nil {
		return nil, nil, err
	}
	if config == nil {
		return insecure.NewCredentials().ClientHandshake(ctx, authority, raw)
	}
	config.NextProtos = []string{"h2"}
	conn, err := socket.Upgrade(ctx, raw, config)
	return conn, credentials.TLSInfo{}, err
}

// ServerHandshake implements credentials.TransportCredentials.
func (*Credentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.ErrUnsupported
}

// Info implements credentials.TransportCredentials.
func (*Credentials) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements credentials.TransportCredentials.
func (c *Credentials) Clone() credentials.TransportCredentials { return c }

// OverrideServerName implements credentials.TransportCredentials.
func (*Credentials) OverrideServerName(string) error { return errors.ErrUnsupported }

// HandshakeError is why a connection could not be secured.
type HandshakeError struct {
	address string
	cause   error
}

// Error omits the local address, which varies, because callers log each new text.
func (e *HandshakeError) Error() string {
	if e.plainServer() {
		return "the server at " + e.address + " does not speak TLS: check the address; if TLS is off in that cluster, connect without credentials"
	}
	if op, ok := errors.AsType[*net.OpError](e.cause); ok {
		return "TLS handshake: " + op.Err.Error()
	}
	return e.cause.Error()
}

func (e *HandshakeError) plainServer() bool { return errors.As(e.cause, new(tls.RecordHeaderError)) }

// definite reports whether the same handshake would fail again.
func (e *HandshakeError) definite() bool {
	return e.plainServer() || errors.Is(e.cause, block.ErrPermission) || errors.As(e.cause, new(*tls.CertificateVerificationError))
}
