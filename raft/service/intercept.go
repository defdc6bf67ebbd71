package service

import (
	"context"
	"fmt"
	"runtime/debug"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	defaultDeadline = 30 * time.Second
	maxRequest      = consensus.MaxCommand // larger could not be committed
	maxHeaders      = 16 << 10             // bytes per call
	maxStreams      = 1000                 // calls at once on one connection
)

// newServer returns the gRPC server. Its options and interceptors apply size limits and a default
// deadline, authorize calls and forward them to the leader, recover from panics, convert errors to
// statuses and name disks.
func (s *Service) newServer() *grpc.Server {
	return grpc.NewServer(
		grpc.Creds(handshaker{insecure.NewCredentials(), s}),
		grpc.InTapHandle(s.screen),
		grpc.MaxHeaderListSize(maxHeaders),
		grpc.MaxRecvMsgSize(maxRequest),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.WaitForHandlers(true),
		grpc.ConnectionTimeout(5*time.Second), // for peers that connect and send nothing
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		grpc.UnaryInterceptor(s.unary),
		grpc.StreamInterceptor(s.stream),
	)
}

func (s *Service) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (reply any, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = s.panicked(info.FullMethod, p)
		}
		v := s.machine.View()
		if r, ok := reply.(conditionsReply); ok {
			nameDisksInReply(v, r)
		}
		err = nameDisksInStatus(v, metapb.ToStatus(err))
	}()
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultDeadline)
		defer cancel()
	}
	p, err := s.authorize(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	if err := s.checkEpoch(ctx, p); err != nil {
		return nil, err
	}
	if c := connectionOf(ctx); c.stranger {
		leave, err := s.strangers.enter(ctx, c.RemoteAddr())
		if err != nil {
			return nil, err
		}
		defer leave()
	}
	ctx = context.WithValue(ctx, permitKey{}, p)
	if p.local {
		return s.execute(ctx, req.(proto.Message), handler)
	}
	s.awaitStart(ctx, info.FullMethod)
	if info.FullMethod != metapb.Metadata_GetStatus_FullMethodName {
		s.awaitLeader(ctx)
	}
	if leader, address := s.elsewhere(ctx); address != "" {
		reply, err := s.pass(ctx, leader, address, info.FullMethod, req)
		if err == nil || channel.IsRefusal(err) || info.FullMethod != metapb.Metadata_GetStatus_FullMethodName {
			return reply, err
		} // a local status is better than none
	}
	return s.execute(ctx, req.(proto.Message), handler)
}

// execute answers an authorized call on this server.
func (s *Service) execute(ctx context.Context, req proto.Message, handler grpc.UnaryHandler) (reply any, err error) {
	p := permitOf(ctx)
	if p.scope != nil {
		err = p.scope(ctx, s, req)
	}
	if err == nil {
		reply, err = handler(ctx, req)
	}
	if r, ok := reply.(*metapb.AttachResponse); ok {
		withholdToken(p.caller, r)
	}
	if p.recorded && (err == nil || p.proposed.Load()) { // retried refusals must not fill the log (B161)
		s.audit(p, req, err)
	}
	return reply, err
}

func (s *Service) stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = s.panicked(info.FullMethod, p)
		}
		err = metapb.ToStatus(err)
	}()
	p, err := s.authorize(stream.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	if err := s.checkEpoch(stream.Context(), p); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.WithValue(stream.Context(), permitKey{}, p))
	defer cancel()
	admitted := connectionOf(ctx).life
	defer context.AfterFunc(admitted, cancel)()
	if err = handler(srv, permittedStream{stream, ctx}); admitted.Err() != nil {
		return channel.Refusal(context.Cause(admitted))
	}
	return err
}

// permittedStream is a stream whose context also ends when its caller is locked out.
type permittedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s permittedStream) Context() context.Context { return s.ctx }

// panicked logs a panic and returns an error without its details. The request is not logged,
// because it may hold a token.
func (s *Service) panicked(method string, p any) error {
	s.log.Error("panic in a metadata call", "method", method, "panic", fmt.Sprint(p), "stack", string(debug.Stack()))
	return fmt.Errorf("%w: in %s; see the server's log for details", metapb.ErrInternal, method)
}
