package service

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// scope returns why the caller may not make this request. Only the server that answers evaluates
// it, because a follower's state may be stale.
type scope func(ctx context.Context, s *Service, request proto.Message) error

// ownName restricts a node to requests that carry its name.
func ownName[R proto.Message](name func(R) string) scope {
	return func(ctx context.Context, _ *Service, request proto.Message) error {
		return actsAs(callerOf(ctx), name(request.(R)))
	}
}

func actsAs(c channel.Caller, node string) error {
	if c.Identity.GetRole() == metapb.Identity_NODE && c.Identity.GetName() != node {
		return fmt.Errorf("%w: %s may not act for node %.300q: the name in a node's credentials must match its --node",
			block.ErrPermission, c.Identity.Text(), node)
	}
	return nil
}

// ownAttachment keeps a node from formatting under another node's attachment. The state machine
// refuses an attachment that does not exist.
func ownAttachment(ctx context.Context, s *Service, request proto.Message) error {
	in, c := request.(*metapb.SetFormatRequest), callerOf(ctx)
	if c.Identity.GetRole() != metapb.Identity_NODE {
		return nil
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return err
	}
	_, id, err := find(v, in.GetVolume())
	if err != nil {
		return err
	}
	for _, a := range v.Attachments(id) {
		if a.GetId() == in.GetAttachmentId() {
			return actsAs(c, a.GetNode())
		}
	}
	return nil
}

// plainOnlyEnables lets a plain caller enable TLS, and repeat that request, but change nothing once
// credentials exist.
func plainOnlyEnables(ctx context.Context, s *Service, request proto.Message) error {
	if callerOf(ctx).TLS {
		return nil
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return err
	}
	in, state := request.(*metapb.ConfigureTLSRequest), v.Security()
	mode := state.GetTrust().GetMode()
	repeated := mode != metapb.TLSMode_TLS_REQUIRED && in.GetMode() == metapb.TLSMode_TLS_OPTIONAL &&
		(in.PlainNbd == nil || in.GetPlainNbd() == state.GetTrust().GetPlainNbd()) &&
		(in.CertificateLifetime == nil || in.GetCertificateLifetime() == state.GetCertificateLifetime())
	if mode == metapb.TLSMode_TLS_OFF || repeated {
		return nil
	}
	return needsTLS("changing the TLS settings", mode)
}

// withholdToken removes an attachment's token from a reply, unless the caller may use the volume.
func withholdToken(c channel.Caller, reply *metapb.AttachResponse) {
	a := reply.GetAttachment()
	consumer := &metapb.Identity{Role: metapb.Identity_NODE, Name: a.GetNode()}
	if a != nil && !byOperators.contains(c) && !c.Identity.Equal(consumer) {
		reply.Attachment = metadata.WithoutToken(a)
	}
}
