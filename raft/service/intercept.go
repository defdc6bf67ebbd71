package service

import (
	"context"
	"fmt"
	"runtime/debug"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	grpcmetadata "google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// interceptor authorizes each call, and passes it to its handler or to the leader.
type interceptor struct {
	*env
	created time.Time
}

const (
	defaultDeadline = 30 * time.Second
	maxRequest      = consensus.MaxCommand // larger could not be committed
	maxHeaders      = 16 << 10             // bytes per call
	maxStreams      = 1000                 // calls at once on one connection
)

// newServer returns the gRPC server. Its options and interceptors apply size limits and a default
// deadline, authorize calls and forward them to the leader, recover from panics, convert errors to
// statuses and name disks.
func (s *interceptor) newServer() *grpc.Server {
	return grpc.NewServer(append(s.gate.ServerOptions(),
		grpc.MaxHeaderListSize(maxHeaders),
		grpc.MaxRecvMsgSize(maxRequest),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.WaitForHandlers(true),
		grpc.ConnectionTimeout(5*time.Second), // for peers that connect and send nothing
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		grpc.UnaryInterceptor(s.unary),
		grpc.StreamInterceptor(s.stream),
	)...)
}

func (s *interceptor) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (reply any, err error) {
	defer func() { err = nameDisksInStatus(s.store.view(), metapb.ToStatus(err)) }()
	defer s.catchPanic(info.FullMethod, &err)
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultDeadline)
		defer cancel()
	}
	call, err := s.authorize(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	leave, err := s.gate.AwaitTurn(ctx)
	if err != nil {
		return nil, err
	}
	defer leave()
	ctx, request := access.WithCall(ctx, call), req.(proto.Message)
	handle := func() (proto.Message, error) {
		reply, err := handler(ctx, request)
		message, _ := reply.(proto.Message)
		return message, err
	}
	if call.Local {
		return s.gate.Execute(ctx, request, handle)
	}
	s.awaitStart(ctx, info.FullMethod)
	if info.FullMethod != metapb.Metadata_GetStatus_FullMethodName {
		s.peers.awaitLeader(ctx)
	}
	if leader, address := s.peers.remoteLeader(ctx); address != "" {
		reply, err := s.peers.forwardTo(ctx, leader, address, info.FullMethod, request)
		if err == nil || channel.IsRefusal(err) || info.FullMethod != metapb.Metadata_GetStatus_FullMethodName {
			return reply, err
		} // a local status is better than none
	}
	return s.gate.Execute(ctx, request, handle)
}

// authorize checks the caller of a method and, if that is a server, its metadata epoch.
func (s *interceptor) authorize(ctx context.Context, method string) (access.Call, error) {
	call, err := s.gate.Authorize(ctx, method)
	if err == nil {
		err = s.checkEpoch(ctx, call)
	}
	return call, err
}

func (s *interceptor) stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) (err error) {
	defer func() { err = metapb.ToStatus(err) }()
	defer s.catchPanic(info.FullMethod, &err)
	call, err := s.authorize(stream.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	return access.Stream(call, stream, func(stream grpc.ServerStream) error { return handler(srv, stream) })
}

// catchPanic, when deferred, logs a panic and turns it into an error without its details. The request
// is not logged, because it may hold a token.
func (s *interceptor) catchPanic(method string, err *error) {
	if p := recover(); p != nil {
		s.log.Error("panic in a metadata call", "method", method, "panic", fmt.Sprint(p), "stack", string(debug.Stack()))
		*err = fmt.Errorf("%w: in %s; see the server's log for details", metapb.ErrInternal, method)
	}
}

// nameDisksInStatus translates the message of a gRPC status, keeping its code and details.
func nameDisksInStatus(v *metadata.View, err error) error {
	if err == nil {
		return nil
	}
	s := status.Convert(err).Proto()
	s.Message = diagnosis.NameDisks(v, s.GetMessage())
	return status.ErrorProto(s)
}

// checkEpoch refuses a call from a server of another metadata epoch. Clients have no epoch.
func (s *interceptor) checkEpoch(ctx context.Context, call access.Call) (err error) {
	var caller block.MetadataEpoch
	switch header := grpcmetadata.ValueFromIncomingContext(ctx, channel.EpochHeader); {
	case call.RPC == "GetEpoch":
		return nil
	case len(header) > 0:
		if caller, err = channel.ParseEpoch(header[0]); err != nil {
			return err
		}
	case !call.BetweenServers() && len(grpcmetadata.ValueFromIncomingContext(ctx, forwarded)) == 0:
		return nil
	}
	switch own := s.consensus.Epoch(); {
	case caller == own:
		return nil
	case caller.Number < own.Number:
		return Superseded(caller, own, s.consensus.Name())
	default: // the caller tries its other servers
		return fmt.Errorf("%w: node %q is in metadata epoch %s, not in %s: it must join the cluster again",
			block.ErrUnavailable, s.consensus.Name(), own, caller)
	}
}

// Superseded returns the error for a server of an old epoch that has met a node of a newer one.
func Superseded(old, current block.MetadataEpoch, node string) error {
	return fmt.Errorf("%w: the cluster was recovered, and node %q is in metadata epoch %s; a server of epoch %s must join again: "+
		"stop it, move raft/ out of its --data, and start it with --join (and a new join token, with TLS)", block.ErrPrecondition, node, current, old)
}

// These bound the waits for facts that are about to arrive. See "Starting" in DESIGN.md.
const (
	// startTimeout is how long after New calls wait for the server to start. A server that takes
	// longer, perhaps for lack of a quorum, must be able to say so.
	startTimeout = 10 * time.Second
	// reportTimeout is how long a status waits for a node's first heartbeat; they come every 2 s.
	reportTimeout = 3 * time.Second
	reportPoll    = 10 * time.Millisecond
)

// awaitStart delays the calls whose answer depends on this server's disks until it has registered
// them. The server's own start makes only one of these calls, below feature level 10, and then waits
// for up to half of that call's time.
func (s *interceptor) awaitStart(ctx context.Context, method string) {
	switch method {
	case metapb.Metadata_GetStatus_FullMethodName, metapb.Metadata_CreateVolume_FullMethodName, metapb.Metadata_GetCapacity_FullMethodName:
	default:
		return
	}
	if s.config.Started == nil {
		return
	}
	ctx, cancel := halfOf(ctx, startTimeout-time.Since(s.created))
	defer cancel()
	select {
	case <-s.config.Started:
	case <-ctx.Done():
	case <-s.lifetime.Done():
	}
}
