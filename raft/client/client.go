// Package client reaches the metadata service over a list of addresses: it
// follows whichever server answers, repeats what may be repeated, and returns
// the sentinels of block.
package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxMessage bounds an answer, in bytes: the map of a 64 TiB volume fits.
const maxMessage = 64 << 20

const (
	// connectTimeout is how long calls wait for a connection before they try the next server.
	connectTimeout = 2 * time.Second
	// handshakeTimeout is how long that connection may continue in the background. Servers allow a
	// handshake as much.
	handshakeTimeout = 10 * time.Second
)

// Client is the metadata API. Any server of the list will do, since followers
// forward to the leader; one that does not answer is passed over.
//
// Errors of all methods wrap a sentinel of block, with the service's sentence.
// ErrUnavailable: nothing was changed. ErrUnknown: it may have been; only a
// later look tells. A call ends with its context at the latest; while that
// lasts, calls that may be repeated are, with pauses. Safe for concurrent use.
type Client struct {
	metapb.MetadataClient
	list *list
}

// Dial checks the addresses (HOST:PORT, at least one) and returns a client. No
// connection is made before the first call. See WithTLS and OnBehalfOf for options.
func Dial(addresses []string, options ...grpc.DialOption) (_ *Client, err error) {
	l := &list{names: newNames()}
	defer func() {
		if err != nil {
			l.close()
		}
	}()
	for _, a := range addresses {
		a = strings.TrimSpace(a)
		host, _, err := net.SplitHostPort(a)
		if err != nil {
			return nil, fmt.Errorf("%w: metadata server %q: want HOST:PORT, such as 127.0.0.1:7400", block.ErrInvalid, a)
		}
		l.names.add(host)
		s := &server{address: a, names: l.names}
		own := append(DialOptions(), grpc.WithContextDialer(s.dial), connectWithin(handshakeTimeout))
		conn, err := channel.New(a, policyOf(options), append(own, options...)...)
		if err != nil {
			return nil, fmt.Errorf("%w: metadata server %q: %w", block.ErrInvalid, a, err)
		}
		s.conn = conn
		l.servers = append(l.servers, s)
	}
	if len(l.servers) == 0 {
		return nil, fmt.Errorf("%w: no metadata server given", block.ErrInvalid)
	}
	if !slices.ContainsFunc(l.servers, (*server).hasValidPort) {
		return nil, fmt.Errorf("%w: metadata server %q: the port must be a number up to 65535", block.ErrInvalid, l.servers[0].address)
	}
	return &Client{MetadataClient: metapb.NewMetadataClient(l), list: l}, nil
}

// Close ends all connections; calls in progress fail.
func (c *Client) Close() error {
	c.list.close()
	return nil
}

// DialOptions are those of every connection to a metadata server: one that falls
// silent is noticed, and one that comes back is found within a second.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(), // like Raft and NBD; a proxy would also see the attachment tokens
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessage)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}),
		connectWithin(connectTimeout),
	}
}

func connectWithin(timeout time.Duration) grpc.DialOption {
	return grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           grpcbackoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
		MinConnectTimeout: timeout,
	})
}

// server is one address. Its connection is made when first needed.
type server struct {
	address string
	names   *names
	conn    *channel.Channel
	dialErr atomic.Pointer[error]     // of the last dial
	awaited atomic.Pointer[time.Time] // since when calls have waited in vain for a connection
}

// ready returns when the connection can carry a call. An error means that no
// call was sent: the caller may conclude that nothing happened.
func (s *server) ready(ctx context.Context) error {
	now := time.Now()
	since := cmp.Or(s.awaited.Load(), &now)
	connecting, cancel := context.WithDeadline(ctx, since.Add(connectTimeout))
	defer cancel()
	err := s.conn.Ready(connecting)
	if !ended(err) {
		since = nil
	}
	s.awaited.Store(since)
	switch {
	case err == nil || channel.IsRefusal(err):
		return metapb.FromStatus(err)
	case errors.As(err, new(*channel.HandshakeError)):
		s.noteHandshake(err)
	case ended(err) && ctx.Err() != nil:
		return fmt.Errorf("%w: %w", errUnreachable, ctx.Err())
	case errors.Is(err, context.DeadlineExceeded):
		s.noteHandshake(errSlow)
	}
	return errUnreachable
}

// list is the servers as one connection.
type list struct {
	servers []*server
	names   *names
	current atomic.Int64 // the one that answered last
}

func (l *list) close() {
	l.names.stop()
	for _, s := range l.servers {
		s.conn.Close()
	}
}

func (l *list) pick() (*server, int) {
	at := int(l.current.Load())
	return l.servers[at], at
}

// pass advances to the next server, unless another call already has.
func (l *list) pass(from int) { l.current.CompareAndSwap(int64(from), int64((from+1)%len(l.servers))) }

const (
	firstPause = 20 * time.Millisecond
	lastPause  = time.Second
	// refusalRounds is how often every server must refuse a caller, or be unreachable, before the
	// call fails. The second round has new connections, and so the newest certificate.
	refusalRounds = 2
)

// Invoke implements grpc.ClientConnInterface.
func (l *list) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if m, ok := args.(proto.Message); ok {
		if _, err := proto.Marshal(m); err != nil { // gRPC's word for it would be that of a server that broke
			return fmt.Errorf("%w: cannot encode the request: %w", block.ErrInvalid, err)
		}
	}
	kind := kinds[method]
	delays := backoff.ExponentialBackOff{InitialInterval: firstPause, Multiplier: 2, MaxInterval: lastPause}
	var failed failures
	for {
		s, at := l.pick()
		err := l.once(ctx, s, kind, method, args, reply, opts)
		if err == nil || kind == once && errors.Is(err, block.ErrUnknown) {
			return err
		}
		failed.note(s, err)
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			l.pass(at) // the server may be dead, which its connection shows only after 13 s
		}
		if !retryable(err, kind) || failed.refusal != nil && failed.shutOut >= refusalRounds*len(l.servers) {
			return failed.cause(err)
		}
		l.pass(at)
		if at != len(l.servers)-1 && ctx.Err() == nil {
			continue // the whole list before a pause
		}
		// The library's jitter would exceed lastPause; this jitter only shortens the delay.
		pause := delays.NextBackOff()
		if !wait.Sleep(ctx, pause/2+rand.N(pause/2)) {
			if channel.IsRefusal(err) && failed.answer != nil {
				return failed.answer // too few servers have confirmed the refusal
			}
			if errors.Is(err, errUnreachable) && !ended(err) { // as if the context had ended during the attempt
				err = fmt.Errorf("%w: %w", err, ctx.Err())
			}
			return failed.cause(err)
		}
	}
}

// once makes one attempt at one server.
func (l *list) once(ctx context.Context, s *server, kind kind, method string, args, reply any, opts []grpc.CallOption) error {
	if err := s.ready(ctx); err != nil {
		return err
	}
	err := metapb.FromStatus(s.conn.Invoke(ctx, method, args, reply, opts...))
	if err == nil || answered(err) && !ended(err) || refused(err) {
		return err
	}
	outcome := block.ErrUnknown
	if kind == reads {
		outcome = block.ErrUnavailable
	}
	return fmt.Errorf("%w: no answer from the metadata server at %s: %w", outcome, s.address, err)
}

// refused reports whether gRPC itself turned the call down, before the service
// or after it answered: saying it again changes nothing.
func refused(err error) bool {
	e, ok := errors.AsType[*metapb.Error](err)
	return ok && slices.Contains([]codes.Code{
		codes.Unimplemented, codes.ResourceExhausted, codes.Unauthenticated, codes.PermissionDenied, codes.InvalidArgument,
	}, e.Code())
}

func answered(err error) bool {
	e, ok := errors.AsType[*metapb.Error](err)
	return ok && e.Answered()
}

// retryable reports whether repeating a call after err is right.
func retryable(err error, kind kind) bool {
	switch {
	case channel.IsRefusal(err):
		return true
	case errors.Is(err, block.ErrUnknown):
		return kind != once && !ended(err)
	case errors.Is(err, block.ErrUnavailable), errors.Is(err, block.ErrShutdown):
		return !ended(err)
	}
	return false
}

// ended reports whether the caller's context has expired or was cancelled.
func ended(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
}

// WithTLS secures connections as the policy says; a nil policy leaves them plain. When the policy
// turns from plain to TLS, a Client replaces its connections: unary calls finish, and streams end
// with ErrUnavailable, so that their callers resume.
func WithTLS(policy socket.DialPolicy) grpc.DialOption {
	if policy == nil {
		return grpc.EmptyDialOption{}
	}
	return tlsOption{grpc.WithTransportCredentials(&channel.Credentials{Policy: policy}), policy}
}

// tlsOption shows its policy to Dial. It also secures a connection of grpc.NewClient.
type tlsOption struct {
	grpc.DialOption
	policy socket.DialPolicy
}

func policyOf(options []grpc.DialOption) (policy socket.DialPolicy) {
	for _, o := range options {
		if t, ok := o.(tlsOption); ok {
			policy = t.policy
		}
	}
	return policy
}

// OnBehalfOf makes calls with the name and rights of another identity. It needs a server's
// certificate, and has no effect on a plain connection.
func OnBehalfOf(id *metapb.Identity) grpc.DialOption {
	return grpc.WithPerRPCCredentials(headers{channel.CallerHeader: channel.Caller{Identity: id, TLS: true}.Header()})
}

// InEpoch marks calls as those of a server of a metadata epoch. Servers of other epochs refuse them.
func InEpoch(e block.MetadataEpoch) grpc.DialOption {
	if e.IsZero() {
		return grpc.EmptyDialOption{}
	}
	return grpc.WithPerRPCCredentials(headers{channel.EpochHeader: channel.FormatEpoch(e)})
}

// headers are sent with every call.
type headers map[string]string

func (h headers) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return h, nil
}

func (headers) RequireTransportSecurity() bool { return false }
