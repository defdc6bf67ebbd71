package service

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const useCredentials = "run the command on a server as the server's user, or pass --credentials with a file from `gabion credentials create`"

// permit is an authorized call.
type permit struct {
	rule
	rpc    string
	caller channel.Caller
	// proposed is set when the call sends a command to Raft. It is nil outside a call.
	proposed *atomic.Bool
}

type permitKey struct{}

func permitOf(ctx context.Context) permit {
	p, _ := ctx.Value(permitKey{}).(permit)
	return p
}

// callerOf returns the origin of a call, also if another server forwarded it.
func callerOf(ctx context.Context) channel.Caller { return permitOf(ctx).caller }

// actorOf returns the ROLE:NAME for the events of a call. It is empty unless the call is recorded
// and its caller has an identity.
func actorOf(ctx context.Context) string {
	if p := permitOf(ctx); p.recorded && p.caller.Identity != nil {
		return p.caller.Identity.Text()
	}
	return ""
}

// authorize checks a call's caller against the rule of its method, "/package.Service/RPC".
func (s *Service) authorize(ctx context.Context, method string) (permit, error) {
	c, err := s.authenticate(ctx)
	if err != nil {
		return permit{}, err
	}
	rpc := strings.TrimPrefix(method, "/"+metapb.Metadata_ServiceDesc.ServiceName+"/")
	switch r, known := rules[rpc]; {
	case r.allow.contains(c):
		return permit{r, rpc, c, new(atomic.Bool)}, nil
	case !known:
		err = fmt.Errorf("%w: no caller may call %.100q", block.ErrPermission, rpc)
	case !c.TLS:
		err = needsTLS(rpc, s.enforcedMode())
	case c.Identity == nil:
		err = channel.Refusal(fmt.Errorf("%w: %s requires a client certificate, but no certificate was presented: %s", block.ErrPermission, rpc, useCredentials))
	default:
		err = fmt.Errorf("%w: the role of %s may not call %s: use credentials with the role %s", block.ErrPermission, c.Identity.Text(), rpc, r.allow.roles())
	}
	return permit{}, err
}

// authenticate returns the peer of a call, or the caller that the peer acts for.
func (s *Service) authenticate(ctx context.Context) (channel.Caller, error) {
	c, err := connectionOf(ctx).identify()
	if err != nil {
		return c, channel.Refusal(err)
	}
	if named := metadata.ValueFromIncomingContext(ctx, channel.CallerHeader); len(named) > 0 && c.TLS {
		if !byServer.contains(c) || len(named) > 1 {
			return c, fmt.Errorf("%w: %s may not call on behalf of others: only a server may, and for one caller", block.ErrPermission, c.Identity.Text())
		}
		if c, err = channel.ParseCaller(named[0]); err != nil {
			return c, err
		}
	}
	if err := s.checkCommitted(c); err != nil {
		return c, channel.Refusal(err)
	}
	return c, nil
}

// checkCommitted applies the leader's state to a caller. A change therefore holds when its call
// returns, even before a follower or this server's Authenticator has stored it.
func (s *Service) checkCommitted(c channel.Caller) error {
	if leadership, _ := s.consensus.Leadership(); !leadership.Leads {
		return nil
	}
	state := s.machine.View().Security()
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

func (s *Service) enforcedMode() metapb.TLSMode {
	if s.config.Authenticator == nil {
		return metapb.TLSMode_TLS_OFF
	}
	return s.config.Authenticator.Mode()
}

// audit logs a recorded call with its outcome. It omits the request's fields of type bytes, since
// those hold keys and digests.
func (s *Service) audit(p permit, request proto.Message, err error) {
	shown := proto.Clone(request)
	for field := range request.ProtoReflect().Range {
		if field.Kind() == protoreflect.BytesKind {
			shown.ProtoReflect().Clear(field)
		}
	}
	log := s.log.With("rpc", p.rpc, "caller", p.caller.Identity.Text(), "request", fmt.Sprintf("%.1000v", shown))
	if err != nil {
		log = log.With("err", err)
	}
	log.Info("recorded a call")
}
