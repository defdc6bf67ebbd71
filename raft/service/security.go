package service

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"time"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Authenticator identifies the callers of this server, and secures its calls to other servers.
type Authenticator interface {
	socket.DialPolicy
	// Mode returns the mode that this server enforces. It is known before the Raft log is replayed.
	Mode() metapb.TLSMode
	// Identify returns the current identity of a TLS peer, or ErrPermission with the reason. A peer
	// without a certificate is anonymous: its identity is nil.
	Identify(state *tls.ConnectionState) (*metapb.Identity, error)
}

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

// TokenReviewer checks Kubernetes ServiceAccount tokens.
type TokenReviewer interface {
	// Review returns ErrPermission unless the token entitles its holder to the identity.
	Review(ctx context.Context, token string, id *metapb.Identity) error
}

func (s *Service) initAccess() {
	c := s.config
	env := access.Env{Name: s.consensus.Name(), Leads: s.leads, View: s.machine.View, Read: s.read, Cluster: s.cluster, Log: s.log}
	s.gate = &access.Gate{Env: env, Guard: c.Guard, Authenticator: c.Authenticator, Lifetime: s.lifetime}
	s.security = &access.Manager{
		Env: env, Authority: c.Authority, Nodes: s.nodes, DownAfter: c.DownAfter, Clock: c.Clock,
		Propose: s.propose, Peer: s.forward.peer, BeforeDeadline: s.beforeDeadline, Readmit: s.readmitFor,
	}
	if c.TokenReviewer != nil {
		s.security.Reviews = access.NewReviews(c.TokenReviewer.Review)
	}
}

// GetServerTLS implements the API.
func (s *Service) GetServerTLS(_ context.Context, in *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	if err := s.checkOwnName(cmp.Or(in.GetNode(), s.consensus.Name())); err != nil {
		return nil, err
	}
	return s.security.GetServerTLS(in)
}

// GetTLS implements the API.
func (s *Service) GetTLS(ctx context.Context, in *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error) {
	return s.security.GetTLS(ctx, in)
}

// ConfigureTLS implements the API.
func (s *Service) ConfigureTLS(ctx context.Context, in *metapb.ConfigureTLSRequest) (*metapb.Trust, error) {
	return s.security.ConfigureTLS(ctx, in)
}

// RotateCA implements the API.
func (s *Service) RotateCA(ctx context.Context, in *metapb.RotateCARequest) (*metapb.Trust, error) {
	return s.security.RotateCA(ctx, in)
}

// CreateJoinToken implements the API.
func (s *Service) CreateJoinToken(ctx context.Context, in *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error) {
	return s.security.CreateJoinToken(ctx, in)
}

// RevokeJoinTokens implements the API.
func (s *Service) RevokeJoinTokens(ctx context.Context, in *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error) {
	return s.security.RevokeJoinTokens(ctx, in)
}

// Enroll implements the API.
func (s *Service) Enroll(ctx context.Context, in *metapb.EnrollRequest) (*metapb.EnrollResponse, error) {
	return s.security.Enroll(ctx, in)
}

// IssueCredential implements the API.
func (s *Service) IssueCredential(ctx context.Context, in *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error) {
	return s.security.IssueCredential(ctx, in)
}

// RenewCredential implements the API.
func (s *Service) RenewCredential(ctx context.Context, in *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error) {
	return s.security.RenewCredential(ctx, in)
}

// RevokeCredential implements the API.
func (s *Service) RevokeCredential(ctx context.Context, in *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error) {
	return s.security.RevokeCredential(ctx, in)
}
