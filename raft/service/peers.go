package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	grpcmetadata "google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// peers makes the calls to other servers, and caches the connections.
type peers struct {
	store     *store
	consensus *consensus.Node
	policy    socket.DialPolicy
	lifetime  context.Context

	mu    sync.Mutex
	conns map[string]*channel.Channel // by address
}

// forwarded marks a call from another server, which is not forwarded again. This prevents a loop
// between two servers that each consider the other the leader.
const forwarded = "gabion-forwarded"

// leaderTimeout is how long a call waits for a leader. Most elections finish within it, sooner
// than a refused client would retry.
const leaderTimeout = time.Second

// awaitLeader waits until this server knows a leader, for at most leaderTimeout or half of the
// caller's remaining time, so that the caller still receives the reason.
func (s *peers) awaitLeader(ctx context.Context) {
	ctx, cancel := halfOf(ctx, leaderTimeout)
	defer cancel()
	s.untilLeaderChanges(ctx, "", s.lifetime.Done())
}

// remoteLeader is the leader and its metadata address if that is another server,
// and the call came from a client.
func (s *peers) remoteLeader(ctx context.Context) (leader, address string) {
	leads := s.store.leads()
	leader, _ = s.consensus.Leader()
	electing := leader == "" || leader == s.consensus.Name() // if elected but not established, wait here
	if leads || electing || len(grpcmetadata.ValueFromIncomingContext(ctx, forwarded)) > 0 {
		return "", ""
	}
	return leader, s.store.view().Node(leader).GetMetadataAddress()
}

// forwardTo forwards a call to the leader and cancels it if leadership changes. Otherwise a frozen
// leader would hold the caller until its deadline.
func (s *peers) forwardTo(ctx context.Context, leader, address, method string, req proto.Message) (proto.Message, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		if s.untilLeaderChanges(ctx, leader, nil) {
			cancel(fmt.Errorf("%w: node %s lost leadership of the metadata service before it answered", block.ErrUnknown, leader))
		}
	}()
	reply, err := s.call(ctx, address, method, req)
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, block.ErrUnknown) {
		return nil, cause
	}
	return reply, err
}

// untilLeaderChanges waits until this server no longer considers a node, or none, the leader. It
// returns false if ctx or quit ends before.
func (s *peers) untilLeaderChanges(ctx context.Context, leader string, quit <-chan struct{}) bool {
	for {
		_, changed := s.consensus.Leadership()
		if now, _ := s.consensus.Leader(); now != leader {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		case <-quit:
			return false
		}
	}
}

func (s *peers) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		c.Close()
	}
	clear(s.conns)
}

// dial returns a new connection, which the caller must close.
func (s *peers) dial(address string) *channel.Channel {
	c, _ := channel.New(address, s.policy, append(client.DialOptions(), client.InEpoch(s.consensus.Epoch()))...) // each call repeats the error
	return c
}

func (s *peers) conn(address string) *channel.Channel {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conns[address] == nil {
		s.conns[address] = s.dial(address)
	}
	return s.conns[address]
}

// peer returns a client of a node's server.
func (s *peers) peer(n *metapb.Node) metapb.MetadataClient {
	return metapb.NewMetadataClient(s.conn(n.GetMetadataAddress()))
}

// call passes a call on to the leader and its answer back, as they are. It always names the
// caller, who would otherwise gain this server's rights.
func (s *peers) call(ctx context.Context, address, method string, req proto.Message) (proto.Message, error) {
	reply, err := replyOf(method)
	if err != nil {
		return nil, err
	}
	conn, caller := s.conn(address), access.CallOf(ctx).Caller
	if caller.TLS && !conn.DialsTLS() { // the call would lose its caller and its secrecy
		return nil, fmt.Errorf("%w: TLS is still being enabled on this server: try again, or see `gabion tls status`", block.ErrUnavailable)
	}
	ctx = grpcmetadata.AppendToOutgoingContext(ctx, forwarded, "1", channel.CallerHeader, caller.Header())
	if err := conn.Invoke(ctx, method, req, reply); err != nil {
		return nil, err
	}
	return reply, nil
}

// replyOf returns an empty reply of a known method, "/package.Service/Method".
func replyOf(method string) (proto.Message, error) {
	m := metapb.File_metadata_proto.Services().Get(0).Methods().ByName(protoreflect.Name(method[strings.LastIndex(method, "/")+1:]))
	t, err := protoregistry.GlobalTypes.FindMessageByName(m.Output().FullName())
	if err != nil {
		return nil, fmt.Errorf("%w: method %s: %w", metapb.ErrInternal, method, err)
	}
	return t.New().Interface(), nil
}

// processAt returns the id of the process at a node's registered address.
// It uses a new connection, because an existing one may be backing off after earlier failures.
func (s *peers) processAt(ctx context.Context, n *metapb.Node) (string, error) {
	defer s.consensus.Attend(n.GetName())() // its Raft answers tell a busy node from a dead one
	conn := s.dial(n.GetMetadataAddress())
	defer conn.Close()
	r, err := metapb.NewMetadataClient(conn).GetProgress(ctx, &metapb.GetProgressRequest{Node: n.GetName()})
	return r.GetProcess(), metapb.FromStatus(err)
}

// askToDiff calls DiffImages on a node.
func (s *peers) askToDiff(ctx context.Context, n *metapb.Node, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	r, err := s.peer(n).DiffImages(ctx, in)
	return r, metapb.FromStatus(err)
}

func (s *peers) askToListImages(ctx context.Context, n *metapb.Node, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	page, err := s.peer(n).ListImages(ctx, in)
	return page, metapb.FromStatus(err)
}

func (s *peers) askToHandOver(ctx context.Context, n *metapb.Node, in *metapb.HandOverRequest) error {
	_, err := s.peer(n).HandOver(ctx, in)
	switch err = metapb.FromStatus(err); {
	case errors.Is(err, context.DeadlineExceeded): // passed on, it would blame the metadata service
		return fmt.Errorf("%w: node %q did not finish handing over volume %s in time, and may still do so: see `gabion volume show %[3]s` and that node's log",
			block.ErrUnknown, n.GetName(), in.GetVolumeId())
	case err != nil:
		return fmt.Errorf("node %q did not hand over volume %s: %w", n.GetName(), in.GetVolumeId(), err)
	}
	return nil
}

// askToChangeDisk calls ChangeDisk on a node, and returns the id of the disk.
func (s *peers) askToChangeDisk(ctx context.Context, n *metapb.Node, in *metapb.ChangeDiskRequest) (string, error) {
	in.Node = n.GetName()
	r, err := s.peer(n).ChangeDisk(ctx, in)
	switch err = metapb.FromStatus(err); {
	case errors.Is(err, context.DeadlineExceeded): // passed on, it would blame the metadata service
		return "", fmt.Errorf("%w: node %q or its disk is not responding: check the server's log and the kernel log", block.ErrUnavailable, in.Node)
	case err != nil:
		return "", fmt.Errorf("node %q: %w", in.Node, err)
	}
	return r.GetDisk(), nil
}

// localAPI answers for this server itself, whether or not it leads.
type localAPI struct{ *env }

// ChangeDisk implements the API, for the disks of this server.
func (s *localAPI) ChangeDisk(ctx context.Context, in *metapb.ChangeDiskRequest) (*metapb.ChangeDiskResponse, error) {
	if err := s.checkOwnName(in.GetNode()); err != nil {
		return nil, err
	}
	id, err := s.config.ChangeDisk(ctx, in)
	return &metapb.ChangeDiskResponse{Disk: id.String()}, err
}

// DiffImages implements the API, for the disks of this server.
func (s *localAPI) DiffImages(ctx context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	return s.config.DiffImages(ctx, in)
}

// ListImages implements the API, for the disks of this server.
func (s *localAPI) ListImages(ctx context.Context, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	if epoch := s.store.view().Epoch(); epoch != in.GetEpoch() {
		return nil, fmt.Errorf("%w: this server's state is of metadata epoch %d, not %d", block.ErrUnavailable, epoch, in.GetEpoch())
	}
	return s.config.ListImages(ctx, in)
}

// HandOver implements the API, for the volumes of this server.
func (s *localAPI) HandOver(ctx context.Context, in *metapb.HandOverRequest) (*metapb.HandOverResponse, error) {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := checkWhy(in.GetWhy()); err != nil {
		return nil, err
	}
	if in.GetIfSmooth() {
		return &metapb.HandOverResponse{}, s.config.HandOverIfSmooth(ctx, id, in.GetTo(), in.GetWhy())
	}
	return &metapb.HandOverResponse{}, s.config.HandOver(ctx, id, in.GetTo())
}

// GetProgress implements the API.
func (s *localAPI) GetProgress(_ context.Context, in *metapb.GetProgressRequest) (*metapb.GetProgressResponse, error) {
	if err := s.checkOwnName(in.GetNode()); err != nil {
		return nil, err
	}
	p := s.consensus.Progress()
	return &metapb.GetProgressResponse{
		LastContact: int64(p.LastContact), LastTerm: p.LastTerm, LastIndex: p.LastIndex, Process: s.config.Process,
		DataProblem: strings.ToValidUTF8(p.Problem, ""), DataWarning: strings.ToValidUTF8(p.Warning, ""),
	}, nil
}

// GetEpoch implements the API.
func (s *localAPI) GetEpoch(_ context.Context, in *metapb.GetEpochRequest) (*metapb.GetEpochResponse, error) {
	if in.GetClusterId() != s.consensus.Cluster().String() {
		return nil, fmt.Errorf("%w: this server does not belong to cluster %.40q", block.ErrNotFound, in.GetClusterId())
	}
	epoch := s.consensus.Epoch()
	leader, _ := s.consensus.Leader()
	return &metapb.GetEpochResponse{Number: epoch.Number, Id: epoch.ID[:], Node: s.consensus.Name(), HasLeader: leader != ""}, nil
}

// GetServerTLS implements the API.
func (s *localAPI) GetServerTLS(_ context.Context, in *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	if err := s.checkOwnName(cmp.Or(in.GetNode(), s.consensus.Name())); err != nil {
		return nil, err
	}
	return s.security.GetServerTLS(in)
}

// checkOwnName refuses a call that was meant for another node's server.
func (s *localAPI) checkOwnName(node string) error {
	if node != s.consensus.Name() {
		return fmt.Errorf("%w: this is the server of node %q, not of %.300q", block.ErrNotFound, s.consensus.Name(), node)
	}
	return nil
}
