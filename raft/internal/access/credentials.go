package access

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func sha256Of(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}

func isClient(c *metapb.Credential) bool { return c.GetIdentity().GetRole() != metapb.Identity_SERVER }

// IssueCredential implements the API.
func (m *Manager) IssueCredential(ctx context.Context, in *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error) {
	c := &metapb.Credential{Identity: in.GetIdentity(), Lifetime: in.GetLifetime()}
	if err := metadata.ValidateIdentity(c.Identity); err != nil {
		return nil, err
	}
	if !isClient(c) {
		return nil, fmt.Errorf("%w: a server gets its credentials by joining: run `gabion token create`", block.ErrInvalid)
	}
	v, err := m.secured(ctx)
	if err != nil {
		return nil, err
	}
	return m.registerClient(ctx, v.Security(), c, in.GetPublicKey())
}

// registerClient completes a client's credential, commits it and returns its certificate.
func (m *Manager) registerClient(ctx context.Context, state *metapb.Security, c *metapb.Credential, publicKey []byte) (*metapb.IssuedCertificate, error) {
	certificate, err := m.issue(state, c, publicKey)
	if err != nil {
		return nil, err
	}
	c.Fingerprint, c.ExpiresAt = sha256Of(certificate.RawSubjectPublicKeyInfo), certificate.NotAfter.UnixNano()
	if _, err := m.putCredential(ctx, state, &metapb.SecurityCommand_PutCredential{Credential: c}); err != nil {
		return nil, err
	}
	return &metapb.IssuedCertificate{Trust: state.GetTrust(), Certificate: certificate.Raw}, nil
}

// putCredential commits a credential, unless the CA has changed since the given state.
func (m *Manager) putCredential(ctx context.Context, from *metapb.Security, put *metapb.SecurityCommand_PutCredential) (*metapb.Security, error) {
	return m.changeSecurity(ctx, &metapb.SecurityCommand{Ca: from.GetTrust().GetCa(), Kind: &metapb.SecurityCommand_PutCredential_{PutCredential: put}})
}

// issue signs a client's certificate. Soon after the previous one it gets the same expiry, so that
// a client which fails to store its certificates does not cause a log entry for each.
func (m *Manager) issue(state *metapb.Security, c *metapb.Credential, publicKey []byte) (*x509.Certificate, error) {
	lifetime := time.Duration(cmp.Or(c.GetLifetime(), state.GetCertificateLifetime()))
	if err := metapb.ValidateCertificateLifetime(lifetime); err != nil {
		return nil, err
	}
	if left := time.Unix(0, c.GetExpiresAt()).Sub(m.Clock()); left > lifetime-lifetime/10 {
		lifetime = min(lifetime, left)
	}
	return m.Authority.Issue(state, c.GetIdentity(), publicKey, lifetime)
}

// RenewCredential implements the API.
func (m *Manager) RenewCredential(ctx context.Context, in *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error) {
	v, err := m.secured(ctx)
	if err != nil {
		return nil, err
	}
	onlyTrust := &metapb.IssuedCertificate{Trust: v.Security().GetTrust()}
	if len(in.GetCertificate()) == 0 {
		return onlyTrust, nil
	}
	stored, err := x509.ParseCertificate(in.GetCertificate())
	if err != nil {
		return nil, fmt.Errorf("%w: the certificate to renew: %w", block.ErrInvalid, err)
	}
	c := v.Credential(sha256Of(stored.RawSubjectPublicKeyInfo))
	if c == nil || !isClient(c) { // an external CA or the server itself renews it
		return onlyTrust, nil
	}
	if caller := CallOf(ctx).Caller.Identity; !caller.Equal(c.GetIdentity()) {
		return nil, fmt.Errorf("%w: %s cannot renew the certificate of %s", block.ErrPermission, caller.Text(), c.GetIdentity().Text())
	}
	return m.renew(ctx, v.Security(), c, stored)
}

func (m *Manager) renew(ctx context.Context, state *metapb.Security, c *metapb.Credential, stored *x509.Certificate) (*metapb.IssuedCertificate, error) {
	ca, err := x509.ParseCertificate(state.GetTrust().GetCa())
	if err != nil {
		return nil, fmt.Errorf("%w: the cluster CA: %w", block.ErrCorrupt, err)
	}
	out, latest := &metapb.IssuedCertificate{Trust: state.GetTrust()}, stored
	confirmed := stored.CheckSignatureFrom(ca) == nil
	expiry := time.Unix(0, c.GetExpiresAt()) // the end of a rotation may have cut it short
	if confirmed {
		expiry = stored.NotAfter
	}
	if !m.Clock().Before(expiry) { // the connection has outlived the certificate
		return nil, fmt.Errorf("%w: the certificate of %s has expired, or its CA was replaced: %s",
			block.ErrPermission, c.GetIdentity().Text(), remedy.NewCredentials(c.GetIdentity().Text()))
	}
	if !confirmed || m.Authority.Due(stored) {
		if latest, err = m.issue(state, c, stored.RawSubjectPublicKeyInfo); err != nil {
			return nil, err
		}
		out.Certificate = latest.Raw
	}
	extend := &metapb.SecurityCommand_ExtendCredential{Fingerprint: c.GetFingerprint(), ExpiresAt: latest.NotAfter.UnixNano(), Confirmed: confirmed}
	return out, m.proposeSecurity(ctx, &metapb.SecurityCommand{Ca: ca.Raw, Kind: &metapb.SecurityCommand_ExtendCredential_{ExtendCredential: extend}})
}

// RevokeCredential implements the API.
func (m *Manager) RevokeCredential(ctx context.Context, in *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error) {
	if _, err := m.secured(ctx); err != nil {
		return nil, err
	}
	_, err := m.changeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Revoke{Revoke: in}})
	return &metapb.RevokeCredentialResponse{}, err
}

const (
	// joinWindow is how long an enrolled server has to register.
	joinWindow = time.Hour

	// Anonymous callers can cause no more work at the Kubernetes API than this.
	maxReviews         = 16 // at once
	reviewTimeout      = 10 * time.Second
	maxKubernetesToken = 16 << 10 // bytes
)

// CreateJoinToken implements the API.
func (m *Manager) CreateJoinToken(ctx context.Context, in *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error) {
	lifetime := cmp.Or(time.Duration(in.GetLifetime()), metapb.DefaultJoinTokenLifetime)
	if lifetime < 0 || lifetime > metapb.MaxJoinTokenLifetime {
		return nil, fmt.Errorf("%w: join token lifetime %v: must be positive and at most %.0fh (one year)", block.ErrInvalid, lifetime, metapb.MaxJoinTokenLifetime.Hours())
	}
	v, err := m.secured(ctx)
	if err != nil {
		return nil, err
	}
	token := cmp.Or(v.JoinToken(in.GetDigest()), &metapb.JoinToken{Digest: in.GetDigest(), ExpiresAt: m.Clock().Add(lifetime).UnixNano()})
	if err := m.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_AddToken{AddToken: token}}); err != nil {
		return nil, err
	}
	return &metapb.CreateJoinTokenResponse{Trust: v.Security().GetTrust(), ExpiresAt: token.GetExpiresAt()}, nil
}

// RevokeJoinTokens implements the API.
func (m *Manager) RevokeJoinTokens(ctx context.Context, in *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error) {
	if _, err := m.secured(ctx); err != nil {
		return nil, err
	}
	return &metapb.RevokeJoinTokensResponse{}, m.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_RevokeTokens{RevokeTokens: in}})
}

// Enroll implements the API. Its caller may be anonymous, so the proof is checked before any Raft
// traffic or cryptography.
func (m *Manager) Enroll(ctx context.Context, in *metapb.EnrollRequest) (*metapb.EnrollResponse, error) {
	if err := metadata.ValidateIdentity(in.GetIdentity()); err != nil {
		return nil, err
	}
	if err := m.checkProof(ctx, in); err != nil {
		return nil, err
	}
	v, err := m.secured(ctx)
	if err != nil {
		return nil, err
	}
	c := &metapb.Credential{Identity: in.GetIdentity(), Kubernetes: in.GetKubernetesToken() != ""}
	if isClient(c) {
		issued, err := m.registerClient(ctx, v.Security(), c, in.GetPublicKey())
		return &metapb.EnrollResponse{Kind: &metapb.EnrollResponse_Issued{Issued: issued}}, err
	}
	state, err := m.enrollServer(ctx, v, c, in)
	return &metapb.EnrollResponse{Kind: &metapb.EnrollResponse_Security{Security: state}}, err
}

func (m *Manager) checkProof(ctx context.Context, in *metapb.EnrollRequest) error {
	id, caller := in.GetIdentity(), CallOf(ctx).Caller
	switch {
	case !caller.TLS:
		return fmt.Errorf("%w: enrolling needs a TLS connection", block.ErrPermission)
	case in.GetKubernetesToken() != "":
		return m.reviewToken(ctx, in.GetKubernetesToken(), id)
	case id.GetRole() != metapb.Identity_SERVER:
		return fmt.Errorf("%w: %s can enroll only with a Kubernetes token: %s",
			block.ErrPermission, id.Text(), remedy.NewCredentials(id.Text()))
	case len(in.GetJoinSecret()) > 0:
		return m.checkJoinSecret(ctx, in.GetJoinSecret())
	case !caller.Identity.Equal(id):
		return fmt.Errorf("%w: %s cannot enroll as %s: use a join token, or a certificate for that name", block.ErrPermission, caller.Identity.Text(), id.Text())
	}
	return nil
}

// checkJoinSecret needs no linearizable read on an established leader, which has applied every
// token that was handed out. The state machine checks again that the token was not revoked.
func (m *Manager) checkJoinSecret(ctx context.Context, secret []byte) error {
	if !m.Leads() {
		if _, err := m.Read(ctx); err != nil {
			return err
		}
	}
	if m.View().JoinToken(sha256Of(secret)).GetExpiresAt() <= m.Clock().UnixNano() {
		return metadata.ErrJoinToken
	}
	return nil
}

func (m *Manager) reviewToken(ctx context.Context, token string, id *metapb.Identity) error {
	switch {
	case m.Reviews == nil:
		return fmt.Errorf("%w: node %q does not run in Kubernetes, so it cannot check a ServiceAccount token: use `gabion credentials create ROLE:NAME --file FILE` or a join token",
			block.ErrPermission, m.Name)
	case len(token) > maxKubernetesToken:
		return fmt.Errorf("%w: a Kubernetes token has at most %d bytes", block.ErrInvalid, maxKubernetesToken)
	}
	return m.Reviews.run(ctx, token, id)
}

// Reviews runs a bounded number of Kubernetes token reviews.
type Reviews struct {
	review func(ctx context.Context, token string, id *metapb.Identity) error
	slots  *semaphore.Weighted
}

// NewReviews takes the Review method of a service.TokenReviewer.
func NewReviews(review func(context.Context, string, *metapb.Identity) error) *Reviews {
	return &Reviews{review, semaphore.NewWeighted(maxReviews)}
}

func (r *Reviews) run(ctx context.Context, token string, id *metapb.Identity) error {
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	if r.slots.Acquire(ctx, 1) != nil { // in order of arrival, so that a flood gets only its share
		return fmt.Errorf("%w: %d Kubernetes tokens are being checked already: try again", block.ErrUnavailable, maxReviews)
	}
	defer r.slots.Release(1)
	return r.review(ctx, token, id)
}

// enrollServer completes a server's credential and commits it.
func (m *Manager) enrollServer(ctx context.Context, v *metadata.View, c *metapb.Credential, in *metapb.EnrollRequest) (*metapb.Security, error) {
	if _, err := x509.ParsePKIXPublicKey(in.GetPublicKey()); err != nil {
		return nil, fmt.Errorf("%w: the public key is not in PKIX form", block.ErrInvalid)
	}
	c.Fingerprint, c.SealingKey, c.ExpiresAt = sha256Of(in.GetPublicKey()), in.GetSealingKey(), m.Clock().Add(joinWindow).UnixNano()
	if c.SealedCaKey = v.Credential(c.Fingerprint).GetSealedCaKey(); c.SealedCaKey == nil {
		err := m.mayUseNewKey(ctx, in)
		if err != nil {
			return nil, err
		}
		if c.SealedCaKey, err = m.Authority.Seal(v.Security(), c.SealingKey); err != nil {
			return nil, err
		}
	}
	put := &metapb.SecurityCommand_PutCredential{Credential: c, Directory: in.GetDirectory()}
	if secret := in.GetJoinSecret(); len(secret) > 0 {
		put.TokenDigest = sha256Of(secret)
	}
	return m.putCredential(ctx, v.Security(), put)
}

// mayUseNewKey refuses a key that would lock out the node's real server. Only a server that lost
// its keys but kept its Raft log may replace them, or one that is readmitted.
func (m *Manager) mayUseNewKey(ctx context.Context, in *metapb.EnrollRequest) error {
	node, directory := in.GetIdentity().GetName(), in.GetDirectory()
	if in.GetReadmit() && (len(in.GetJoinSecret()) > 0 || !revokedByOperator(m.View().Security(), in.GetIdentity())) {
		if err := m.Readmit(ctx, node, directory); err != nil {
			return err
		}
	}
	v := m.View()
	if err := metadata.CheckDirectory(v.Node(node), directory); err != nil {
		return err
	}
	if node == m.Name || v.Node(node) != nil && !query.AwaitsServer(v.Node(node)) && m.Nodes.HeardRecently(node) {
		return fmt.Errorf("%w: node %q is up with other keys: they can be replaced once its server has been stopped for %v",
			block.ErrUnavailable, node, m.DownAfter)
	}
	return nil
}

func revokedByOperator(s *metapb.Security, server *metapb.Identity) bool {
	return slices.ContainsFunc(s.GetRevoked(), server.Equal) && !slices.Contains(s.GetRemoved(), server.GetName())
}
