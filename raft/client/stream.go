package client

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// NewStream implements grpc.ClientConnInterface. A stream that breaks ends
// with an error; the caller resumes by index.
func (l *list) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	s := &stream{list: l, retries: len(l.servers), start: func(at *server) (grpc.ClientStream, error) {
		if err := at.ready(ctx); err != nil {
			return nil, err
		}
		started, err := at.conn.NewStream(ctx, desc, method, opts...)
		return started, metapb.FromStatus(err)
	}}
	if err := s.open(); err != nil {
		return nil, err
	}
	return s, nil
}

// stream is a server-streaming call whose errors wrap the sentinels of block. A refusal arrives in
// place of the first message, so RecvMsg is where the stream tries the other servers.
type stream struct {
	grpc.ClientStream
	list    *list
	start   func(*server) (grpc.ClientStream, error)
	resend  func() error // sends the request on the current ClientStream
	at      int          // the server in use
	retries int          // left; none after the first message, which a retry would repeat
}

// open starts the call on the first server that can be reached.
func (s *stream) open() (last error) {
	var failed failures
	for range s.list.servers {
		server, at := s.list.pick()
		started, err := s.start(server)
		if err == nil {
			s.ClientStream, s.at = started, at
			return nil
		}
		last = err
		failed.note(server, err)
		s.list.pass(at)
	}
	return failed.cause(last)
}

func (s *stream) SendMsg(m any) error {
	s.resend = func() error { return s.ClientStream.SendMsg(m) }
	return s.resend()
}

func (s *stream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	for ; channel.IsRefusal(err) && s.retries > 0; s.retries-- {
		s.list.pass(s.at)
		if s.open() != nil || s.resend() != nil {
			break
		}
		err = s.ClientStream.RecvMsg(m)
	}
	s.retries = 0
	if err = metapb.FromStatus(err); errors.Is(err, block.ErrUnavailable) {
		s.list.pass(s.at) // the caller resumes on another server
	}
	return err
}
