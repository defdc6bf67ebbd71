package service

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"time"

	"github.com/gabion-storage/gabion/internal/socket"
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

// securityAPI is the part of the API that access.Manager implements.
type securityAPI interface {
	GetTLS(context.Context, *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error)
	ConfigureTLS(context.Context, *metapb.ConfigureTLSRequest) (*metapb.Trust, error)
	RotateCA(context.Context, *metapb.RotateCARequest) (*metapb.Trust, error)
	CreateJoinToken(context.Context, *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error)
	RevokeJoinTokens(context.Context, *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error)
	Enroll(context.Context, *metapb.EnrollRequest) (*metapb.EnrollResponse, error)
	IssueCredential(context.Context, *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error)
	RenewCredential(context.Context, *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error)
	RevokeCredential(context.Context, *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error)
}
