package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	surveyTimeout = 2 * time.Second
	surveyRetry   = 25 * time.Millisecond // for a server that is behind
	itemsNamed    = 8                     // of a list in an error or a condition
)

// GetServerTLS implements the API.
func (s *Service) GetServerTLS(_ context.Context, in *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	if in.GetNode() != "" {
		if err := s.checkOwnName(in.GetNode()); err != nil {
			return nil, err
		}
	}
	if s.config.Authority == nil {
		return nil, errNoAuthority
	}
	out, err := s.config.Authority.Describe()
	if err != nil {
		return nil, err
	}
	if stored := s.storedSecurity(); in.KnownVersion != nil && stored.GetVersion() > in.GetKnownVersion() {
		out.Security = stored
	}
	return out, nil
}

// survey returns the TLS state of each node. A server that does not report at least the given
// version in time has a problem instead.
func (s *Service) survey(ctx context.Context, nodes []*metapb.Node, version uint64) []*metapb.ServerTLS {
	ctx, release := s.pending(ctx)
	defer release()
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	servers := make([]*metapb.ServerTLS, len(nodes))
	var wait sync.WaitGroup
	for i, n := range nodes {
		wait.Go(func() {
			server, err := s.awaitVersion(ctx, n, version)
			if err != nil {
				server = &metapb.ServerTLS{Problem: fmt.Sprintf("%.*s", maxConditionText, err)}
			}
			server.Node = n.GetName()
			servers[i] = server
		})
	}
	wait.Wait()
	return servers
}

// awaitAdoption waits briefly until the servers that are up use the security state of v.
func (s *Service) awaitAdoption(ctx context.Context, v *metadata.View) {
	if v.Security() != nil {
		down := func(n *metapb.Node) bool { return !s.nodes.up(n.GetName()) }
		s.survey(ctx, slices.DeleteFunc(v.Nodes(), down), v.Security().GetVersion())
	}
}

func (s *Service) awaitVersion(ctx context.Context, n *metapb.Node, version uint64) (*metapb.ServerTLS, error) {
	for {
		server, err := s.describeServer(ctx, n)
		if err != nil {
			return nil, err
		}
		if server.GetVersion() >= version {
			return server, s.checkNotAhead(ctx, server)
		}
		select {
		case <-time.After(surveyRetry):
		case <-ctx.Done():
			return nil, errors.New("it has not stored the latest TLS settings")
		}
	}
}

// checkNotAhead refuses a state that the cluster never committed, because its server would ignore
// the real ones.
func (s *Service) checkNotAhead(ctx context.Context, server *metapb.ServerTLS) error {
	if server.GetVersion() <= s.machine.View().Security().GetVersion() {
		return nil
	}
	v, err := s.read(ctx) // a follower may apply an entry before the leader does
	if err != nil || server.GetVersion() <= v.Security().GetVersion() {
		return err
	}
	return errors.New("it uses a TLS state that this cluster never had: stop it, and copy tls/security.pb from the leader")
}

func (s *Service) describeServer(ctx context.Context, n *metapb.Node) (*metapb.ServerTLS, error) {
	request := &metapb.GetServerTLSRequest{Node: n.GetName()}
	if n.GetName() == s.consensus.Name() {
		return s.GetServerTLS(ctx, request)
	}
	if !s.nodes.up(n.GetName()) || n.GetMetadataAddress() == "" {
		return nil, errors.New("it is down")
	}
	conn, err := s.forward.conn(n.GetMetadataAddress())
	if err != nil {
		return nil, err
	}
	// The connection may still be backing off from a restart of that server.
	server, err := metapb.NewMetadataClient(conn).GetServerTLS(ctx, request, grpc.WaitForReady(true))
	return server, metapb.FromStatus(err)
}

// checkAnswered returns an error that names the servers with a problem.
func checkAnswered(servers []*metapb.ServerTLS) error {
	var silent []string
	for _, server := range servers {
		if server.GetProblem() != "" {
			silent = append(silent, fmt.Sprintf("node %q (%.200s)", server.GetNode(), server.GetProblem()))
		}
	}
	if silent == nil {
		return nil
	}
	return fmt.Errorf("%w: this needs an answer from every server: start or remove %s", block.ErrUnavailable, firstFew(silent))
}

// firstFew joins the first items of a list, and counts the rest.
func firstFew(items []string) string {
	if more := len(items) - itemsNamed; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(items[:itemsNamed], ", "), more)
	}
	return strings.Join(items, ", ")
}
