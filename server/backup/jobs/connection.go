package jobs

import (
	"context"
	"fmt"
	"path"
	"slices"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// Connection is the cluster as a client of this server sees it.
type Connection struct {
	transfer.Cluster
	client *client.Client
}

// Connect returns a connection that works until term ends, which the caller closes. It allows the
// RPCs that every transfer needs, of which none creates or deletes a volume, and those in more.
//
// It calls as admin:backups@NODE, because only that role may both manage volumes and receive an
// attachment's token. No certificate exists for that name: the server vouches for it.
func (s *Server) Connect(term context.Context, more ...string) (*Connection, error) {
	identity := &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "backups@" + s.Node}
	allowed := append([]string{"GetVolume", "Attach", "Detach", "DiffSnapshots", "UpdateLoad", "ReserveSpace"}, more...)
	c, err := client.Dial([]string{s.Address}, client.WithTLS(s.TLS), client.OnBehalfOf(identity), grpc.WithChainUnaryInterceptor(confine(term, allowed)))
	if err != nil {
		return nil, err
	}
	return &Connection{transfer.Cluster{API: nearby{c, s.Node}, TLS: s.NBD, Notice: func(text string) { s.Log.Info(text) }}, c}, nil
}

// Close closes the connection.
func (c *Connection) Close() error { return c.client.Close() }

// confine allows only some calls. After the term it allows none, so that the cleanup of a job that
// was given up cannot detach its successor.
func confine(term context.Context, allowed []string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		switch rpc := path.Base(method); {
		case !slices.Contains(allowed, rpc):
			return metapb.ToStatus(fmt.Errorf("%w: the cluster's backups and restores may not call %s", block.ErrPermission, rpc))
		case term.Err() != nil:
			return metapb.ToStatus(fmt.Errorf("%w: this server no longer runs the job", block.ErrPermission))
		}
		return invoke(ctx, method, in, out, conn, options...)
	}
}

// nearby lists a node's own NBD port first, so that the data of its jobs stays on it.
type nearby struct {
	*client.Client
	node string
}

func (n nearby) Attach(ctx context.Context, in *metapb.AttachRequest, options ...grpc.CallOption) (*metapb.AttachResponse, error) {
	r, err := n.Client.Attach(ctx, in, options...)
	list := r.GetEndpoints()
	if i := slices.IndexFunc(list, func(e *metapb.Endpoint) bool { return e.GetNode() == n.node && !e.GetUnreachable() }); i > 0 {
		r.Endpoints = slices.Concat(list[i:i+1], list[:i], list[i+1:])
	}
	return r, err
}
