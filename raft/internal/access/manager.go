package access

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Authority holds this server's private keys. Methods that take a state use the CA key that is
// sealed to this server in it.
type Authority interface {
	// Stored returns the state that this server has stored and uses; nil if TLS is off. On a
	// bootstrapping server it precedes the replicated state, and is the first to be committed.
	Stored() *metapb.Security
	// Describe returns this server's keys and TLS state, without the field security.
	Describe() (*metapb.ServerTLS, error)
	// NewCA returns a copy of the state with a new CA, whose key is sealed to every server in it.
	// An existing CA becomes the previous one, and cross-signs the new one.
	NewCA(state *metapb.Security) (*metapb.Security, error)
	// Seal encrypts the CA key to another server.
	Seal(state *metapb.Security, sealingKey []byte) ([]byte, error)
	// Issue signs a client certificate. ErrInvalid: the public key is not usable.
	Issue(state *metapb.Security, id *metapb.Identity, publicKey []byte, lifetime time.Duration) (*x509.Certificate, error)
	// Due reports whether a certificate is old enough to be renewed.
	Due(certificate *x509.Certificate) bool
}

// Manager answers the calls that concern TLS, credentials and enrollment.
type Manager struct {
	Env
	Authority Authority
	Reviews   *Reviews // nil outside Kubernetes
	Nodes     *liveness.Tracker
	DownAfter time.Duration
	Clock     func() time.Time
	Propose   func(context.Context, *metapb.Command) (metadata.Result, error)
	// Peer returns a client of another node's server.
	Peer func(*metapb.Node) metapb.MetadataClient
	// BeforeDeadline limits a wait, so that the caller still gets an answer.
	BeforeDeadline func(context.Context) (context.Context, context.CancelFunc)
	// Readmit lets a server with a new data directory take the name of a node that is down.
	Readmit func(ctx context.Context, node, directory string) error
}

// secured is like Cluster, but requires TLS to be enabled.
func (m *Manager) secured(ctx context.Context) (*metadata.View, error) {
	v, err := m.Cluster(ctx)
	switch {
	case err != nil:
		return nil, err
	case v.Security() == nil:
		return nil, metadata.ErrTLSOff
	}
	return v, nil
}

// NewestTrust prefers the stored state while it is ahead of the log: at bootstrap, during a replay,
// and on a server that is joining.
func (m *Manager) NewestTrust(v *metadata.View) *metapb.Trust {
	if stored := m.Authority.Stored(); stored.GetVersion() > v.Security().GetVersion() {
		return stored.GetTrust()
	}
	return v.Security().GetTrust()
}

func (m *Manager) proposeSecurity(ctx context.Context, c *metapb.SecurityCommand) error {
	_, err := m.Propose(ctx, &metapb.Command{Kind: &metapb.Command_Security{Security: c}})
	return err
}

// changeSecurity commits a command and gives the servers time to adopt the result, so that the
// caller's next connection finds it in effect.
func (m *Manager) changeSecurity(ctx context.Context, c *metapb.SecurityCommand) (*metapb.Security, error) {
	if err := m.proposeSecurity(ctx, c); err != nil {
		return nil, err
	}
	v := m.View()
	m.AwaitAdoption(ctx, v)
	return v.Security(), nil
}

// GetTLS implements the API.
func (m *Manager) GetTLS(ctx context.Context, _ *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error) {
	v, err := m.Cluster(ctx)
	if err != nil {
		return nil, err
	}
	public := proto.CloneOf(v.Security())
	for _, c := range public.GetCredentials() {
		c.SealedCaKey = nil
	}
	for _, t := range public.GetTokens() {
		t.Digest = nil
	}
	return &metapb.GetTLSResponse{Security: public, Servers: m.survey(ctx, v.Nodes(), 0)}, nil
}

const (
	surveyTimeout   = 2 * time.Second
	surveyRetry     = 25 * time.Millisecond // for a server that is behind
	itemsNamed      = 8                     // of a list in an error
	maxProblemBytes = 2048                  // of one server
)

// GetServerTLS implements the API.
func (m *Manager) GetServerTLS(in *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	out, err := m.Authority.Describe()
	if err != nil {
		return nil, err
	}
	if stored := m.Authority.Stored(); in.KnownVersion != nil && stored.GetVersion() > in.GetKnownVersion() {
		out.Security = stored
	}
	return out, nil
}

// survey returns the TLS state of each node. A server that does not report at least the given
// version in time has a problem instead.
func (m *Manager) survey(ctx context.Context, nodes []*metapb.Node, version uint64) []*metapb.ServerTLS {
	ctx, release := m.BeforeDeadline(ctx)
	defer release()
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	servers := make([]*metapb.ServerTLS, len(nodes))
	var calls sync.WaitGroup
	for i, n := range nodes {
		calls.Go(func() {
			server, err := m.awaitVersion(ctx, n, version)
			if err != nil {
				server = &metapb.ServerTLS{Problem: fmt.Sprintf("%.*s", maxProblemBytes, err)}
			}
			server.Node = n.GetName()
			servers[i] = server
		})
	}
	calls.Wait()
	return servers
}

// AwaitAdoption waits briefly until the servers that are up use the security state of v.
func (m *Manager) AwaitAdoption(ctx context.Context, v *metadata.View) {
	if v.Security() != nil {
		down := func(n *metapb.Node) bool { return !m.Nodes.Up(n.GetName()) }
		m.survey(ctx, slices.DeleteFunc(v.Nodes(), down), v.Security().GetVersion())
	}
}

func (m *Manager) awaitVersion(ctx context.Context, n *metapb.Node, version uint64) (*metapb.ServerTLS, error) {
	for {
		server, err := m.describeServer(ctx, n)
		if err != nil {
			return nil, err
		}
		if server.GetVersion() >= version {
			return server, m.checkNotAhead(ctx, server)
		}
		if !wait.Sleep(ctx, surveyRetry) {
			return nil, errors.New("it has not stored the latest TLS settings")
		}
	}
}

// checkNotAhead refuses a state that the cluster never committed, because its server would ignore
// the real ones.
func (m *Manager) checkNotAhead(ctx context.Context, server *metapb.ServerTLS) error {
	if server.GetVersion() <= m.View().Security().GetVersion() {
		return nil
	}
	v, err := m.Read(ctx) // a follower may apply an entry before the leader does
	if err != nil || server.GetVersion() <= v.Security().GetVersion() {
		return err
	}
	return errors.New("it uses a TLS state that this cluster never had: stop it, and copy tls/security.pb from the leader")
}

func (m *Manager) describeServer(ctx context.Context, n *metapb.Node) (*metapb.ServerTLS, error) {
	request := &metapb.GetServerTLSRequest{Node: n.GetName()}
	if n.GetName() == m.Name {
		return m.GetServerTLS(request)
	}
	if !m.Nodes.Up(n.GetName()) || n.GetMetadataAddress() == "" {
		return nil, errors.New("it is down")
	}
	// The connection may still be backing off from a restart of that server.
	server, err := m.Peer(n).GetServerTLS(ctx, request, grpc.WaitForReady(true))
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
	return fmt.Errorf("%w: this needs an answer from every server: start or remove %s", block.ErrUnavailable, text.FirstFew(silent, itemsNamed))
}
