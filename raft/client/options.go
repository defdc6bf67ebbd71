package client

import (
	"context"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
