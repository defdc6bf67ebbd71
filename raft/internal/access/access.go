// Package access decides who may call the metadata service, and manages the cluster's TLS settings
// and credentials. See DESIGN.md.
package access

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	grpcmetadata "google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Env is what this package needs of its server.
type Env struct {
	Name  string // of its node
	Leads func() bool
	// View returns the state as this server knows it now. Read returns one that holds everything
	// committed before the call, and Cluster also requires it to be initialised.
	View          func() *metadata.View
	Read, Cluster func(context.Context) (*metadata.View, error)
	Log           *slog.Logger
}

// Authenticator identifies the callers of this server, and secures its calls to other servers.
type Authenticator interface {
	socket.DialPolicy
	// Mode returns the mode that this server enforces. It is known before the Raft log is replayed.
	Mode() metapb.TLSMode
	// Identify returns the current identity of a TLS peer, or ErrPermission with the reason. A peer
	// without a certificate is anonymous: its identity is nil.
	Identify(state *tls.ConnectionState) (*metapb.Identity, error)
}

// Gate accepts connections, and authorizes and records calls.
type Gate struct {
	Env
	Guard         *socket.Guard
	Authenticator Authenticator
	Lifetime      context.Context // of the server; its end interrupts handshakes

	strangers strangerHosts
}

const useCredentials = "run the command on a server as the server's user, or pass --credentials with a file from `gabion credentials create ROLE:NAME --file FILE`"

// Call is an authorized call.
type Call struct {
	RPC    string
	Caller channel.Caller // its origin, also if another server forwarded it
	Rule

	proposed *atomic.Bool // it has sent a command to Raft; nil outside a call
}

type callKey struct{}

// WithCall returns the context of a call.
func WithCall(ctx context.Context, c Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

// CallOf returns the call that a context belongs to, or the zero value.
func CallOf(ctx context.Context) Call {
	c, _ := ctx.Value(callKey{}).(Call)
	return c
}

// Actor returns the ROLE:NAME for the events of a call. It is empty unless the call is recorded and
// its caller has an identity.
func (c Call) Actor() string {
	if c.Recorded && c.Caller.Identity != nil {
		return c.Caller.Identity.Text()
	}
	return ""
}

// MarkProposed notes that the call sends a command to Raft, so that even its failure is recorded.
func (c Call) MarkProposed() {
	if c.proposed != nil {
		c.proposed.Store(true)
	}
}

// Authorize checks a call's caller against the rule of its method, "/package.Service/RPC".
func (g *Gate) Authorize(ctx context.Context, method string) (Call, error) {
	c, err := g.authenticate(ctx)
	if err != nil {
		return Call{}, err
	}
	rpc := strings.TrimPrefix(method, "/"+metapb.Metadata_ServiceDesc.ServiceName+"/")
	switch r, known := rules[rpc]; {
	case r.allow.contains(c):
		return Call{rpc, c, r, new(atomic.Bool)}, nil
	case !known:
		err = fmt.Errorf("%w: no caller may call %.100q", block.ErrPermission, rpc)
	case !c.TLS:
		err = needsTLS(rpc, g.Authenticator.Mode())
	case c.Identity == nil:
		err = channel.Refusal(fmt.Errorf("%w: %s requires a client certificate, but no certificate was presented: %s", block.ErrPermission, rpc, useCredentials))
	default:
		err = fmt.Errorf("%w: the role of %s may not call %s: use credentials with the role %s", block.ErrPermission, c.Identity.Text(), rpc, r.allow.roles())
	}
	return Call{}, err
}

// authenticate returns the peer of a call, or the caller that the peer acts for.
func (g *Gate) authenticate(ctx context.Context) (channel.Caller, error) {
	c, err := connectionOf(ctx).identify()
	if err != nil {
		return c, channel.Refusal(err)
	}
	if named := grpcmetadata.ValueFromIncomingContext(ctx, channel.CallerHeader); len(named) > 0 && c.TLS {
		if !byServer.contains(c) || len(named) > 1 {
			return c, fmt.Errorf("%w: %s may not call on behalf of others: only a server may, and for one caller", block.ErrPermission, c.Identity.Text())
		}
		if c, err = channel.ParseCaller(named[0]); err != nil {
			return c, err
		}
	}
	if err := g.checkCommitted(c); err != nil {
		return c, channel.Refusal(err)
	}
	return c, nil
}

// checkCommitted applies the leader's state to a caller. A change therefore holds when its call
// returns, even before a follower or this server's Authenticator has stored it.
func (g *Gate) checkCommitted(c channel.Caller) error {
	if !g.Leads() {
		return nil
	}
	state := g.View().Security()
	hasKey := func(k *metapb.Credential) bool { return bytes.Equal(k.GetFingerprint(), c.Fingerprint) }
	switch {
	case !c.TLS && state.GetTrust().GetMode() == metapb.TLSMode_TLS_REQUIRED:
		return errTLSRequired
	case c.Fingerprint != nil && slices.ContainsFunc(state.GetRevoked(), c.Identity.Equal) && !slices.ContainsFunc(state.GetCredentials(), hasKey):
		return fmt.Errorf("%w: the credentials of %s were revoked", block.ErrPermission, c.Identity.Text())
	}
	return nil
}

var errTLSRequired = fmt.Errorf("%w: this cluster requires TLS: %s; a server joins with --join-token-file; upgrade a program that lacks these flags",
	block.ErrPermission, useCredentials)

// needsTLS tells a plain caller how to become one that may manage security.
func needsTLS(action string, mode metapb.TLSMode) error {
	switch mode {
	case metapb.TLSMode_TLS_OFF:
		return fmt.Errorf("%w: %s needs TLS, which is off in this cluster: run `gabion tls enable` first", block.ErrPrecondition, action)
	case metapb.TLSMode_TLS_PREPARING:
		return fmt.Errorf("%w: %s needs TLS, which is still being enabled: see `gabion tls status`", block.ErrPrecondition, action)
	}
	return fmt.Errorf("%w: %s needs a TLS connection: %s", block.ErrPermission, action, useCredentials)
}

// Audit logs a recorded call with its outcome. It omits the request's fields of type bytes, since
// those hold keys and digests.
func (g *Gate) Audit(p Call, request proto.Message, err error) {
	shown := proto.Clone(request)
	for field := range request.ProtoReflect().Range {
		if field.Kind() == protoreflect.BytesKind {
			shown.ProtoReflect().Clear(field)
		}
	}
	log := g.Log.With("rpc", p.RPC, "caller", p.Caller.Identity.Text(), "request", fmt.Sprintf("%.1000v", shown))
	if err != nil {
		log = log.With("err", err)
	}
	log.Info("recorded a call")
}

// Execute answers the authorized call of ctx on this server, if the request is within its scope.
func (g *Gate) Execute(ctx context.Context, request proto.Message, handle func() (proto.Message, error)) (reply proto.Message, err error) {
	c := CallOf(ctx)
	if c.scope != nil {
		err = c.scope(ctx, g.Env, request)
	}
	if err == nil {
		reply, err = handle()
	}
	if r, ok := reply.(*metapb.AttachResponse); ok {
		withholdToken(c.Caller, r)
	}
	if c.Recorded && (err == nil || c.proposed.Load()) { // retried refusals must not fill the log (B161)
		g.Audit(c, request, err)
	}
	return reply, err
}

// Stream runs the handler of an authorized stream, which also ends when its caller is locked out.
func Stream(c Call, stream grpc.ServerStream, handle func(grpc.ServerStream) error) error {
	ctx, cancel := context.WithCancel(WithCall(stream.Context(), c))
	defer cancel()
	admitted := connectionOf(ctx).admitted
	defer context.AfterFunc(admitted, cancel)()
	err := handle(permittedStream{stream, ctx})
	if admitted.Err() != nil {
		return channel.Refusal(context.Cause(admitted))
	}
	return err
}

type permittedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s permittedStream) Context() context.Context { return s.ctx }
