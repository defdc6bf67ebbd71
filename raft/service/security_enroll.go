package service

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// joinWindow is how long an enrolled server has to register.
	joinWindow = time.Hour

	// Anonymous callers can cause no more work at the Kubernetes API than this.
	maxReviews         = 16 // at once
	reviewTimeout      = 10 * time.Second
	maxKubernetesToken = 16 << 10 // bytes
)

// CreateJoinToken implements the API.
func (s *Service) CreateJoinToken(ctx context.Context, in *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error) {
	lifetime := cmp.Or(time.Duration(in.GetLifetime()), metapb.DefaultJoinTokenLifetime)
	if lifetime < 0 || lifetime > metapb.MaxJoinTokenLifetime {
		return nil, fmt.Errorf("%w: join token lifetime %v: must be positive and at most %.0fh (one year)", block.ErrInvalid, lifetime, metapb.MaxJoinTokenLifetime.Hours())
	}
	v, err := s.secured(ctx)
	if err != nil {
		return nil, err
	}
	token := cmp.Or(v.JoinToken(in.GetDigest()), &metapb.JoinToken{Digest: in.GetDigest(), ExpiresAt: s.config.Clock().Add(lifetime).UnixNano()})
	if err := s.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_AddToken{AddToken: token}}); err != nil {
		return nil, err
	}
	return &metapb.CreateJoinTokenResponse{Trust: v.Security().GetTrust(), ExpiresAt: token.GetExpiresAt()}, nil
}

// RevokeJoinTokens implements the API.
func (s *Service) RevokeJoinTokens(ctx context.Context, in *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error) {
	if _, err := s.secured(ctx); err != nil {
		return nil, err
	}
	return &metapb.RevokeJoinTokensResponse{}, s.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_RevokeTokens{RevokeTokens: in}})
}

// Enroll implements the API. Its caller may be anonymous, so the proof is checked before any Raft
// traffic or cryptography.
func (s *Service) Enroll(ctx context.Context, in *metapb.EnrollRequest) (*metapb.EnrollResponse, error) {
	if err := metadata.ValidateIdentity(in.GetIdentity()); err != nil {
		return nil, err
	}
	if err := s.checkProof(ctx, in); err != nil {
		return nil, err
	}
	v, err := s.secured(ctx)
	if err != nil {
		return nil, err
	}
	c := &metapb.Credential{Identity: in.GetIdentity(), Kubernetes: in.GetKubernetesToken() != ""}
	if isClient(c) {
		issued, err := s.registerClient(ctx, v.Security(), c, in.GetPublicKey())
		return &metapb.EnrollResponse{Kind: &metapb.EnrollResponse_Issued{Issued: issued}}, err
	}
	state, err := s.enrollServer(ctx, v, c, in)
	return &metapb.EnrollResponse{Kind: &metapb.EnrollResponse_Security{Security: state}}, err
}

func (s *Service) checkProof(ctx context.Context, in *metapb.EnrollRequest) error {
	id, caller := in.GetIdentity(), callerOf(ctx)
	switch {
	case !caller.TLS:
		return fmt.Errorf("%w: enrolling needs a TLS connection", block.ErrPermission)
	case in.GetKubernetesToken() != "":
		return s.reviewToken(ctx, in.GetKubernetesToken(), id)
	case id.GetRole() != metapb.Identity_SERVER:
		return fmt.Errorf("%w: %s can enroll only with a Kubernetes token: ask an admin to run `gabion credentials create`", block.ErrPermission, id.Text())
	case len(in.GetJoinSecret()) > 0:
		return s.checkJoinSecret(ctx, in.GetJoinSecret())
	case !caller.Identity.Equal(id):
		return fmt.Errorf("%w: %s cannot enroll as %s: use a join token, or a certificate for that name", block.ErrPermission, caller.Identity.Text(), id.Text())
	}
	return nil
}

// checkJoinSecret needs no linearizable read on an established leader, which has applied every
// token that was handed out. The state machine checks again that the token was not revoked.
func (s *Service) checkJoinSecret(ctx context.Context, secret []byte) error {
	if state, _ := s.consensus.Leadership(); !state.Leads {
		if _, err := s.read(ctx); err != nil {
			return err
		}
	}
	if s.machine.View().JoinToken(sha256Of(secret)).GetExpiresAt() <= s.config.Clock().UnixNano() {
		return metadata.ErrJoinToken
	}
	return nil
}

func (s *Service) reviewToken(ctx context.Context, token string, id *metapb.Identity) error {
	switch {
	case s.config.TokenReviewer == nil:
		return fmt.Errorf("%w: node %q does not run in Kubernetes, so it cannot check a ServiceAccount token: use `gabion credentials create` or a join token",
			block.ErrPermission, s.consensus.Name())
	case len(token) > maxKubernetesToken:
		return fmt.Errorf("%w: a Kubernetes token has at most %d bytes", block.ErrInvalid, maxKubernetesToken)
	}
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	if s.reviews.Acquire(ctx, 1) != nil { // in order of arrival, so that a flood gets only its share
		return fmt.Errorf("%w: %d Kubernetes tokens are being checked already: try again", block.ErrUnavailable, maxReviews)
	}
	defer s.reviews.Release(1)
	return s.config.TokenReviewer.Review(ctx, token, id)
}

// enrollServer completes a server's credential and commits it.
func (s *Service) enrollServer(ctx context.Context, v *metadata.View, c *metapb.Credential, in *metapb.EnrollRequest) (*metapb.Security, error) {
	if _, err := x509.ParsePKIXPublicKey(in.GetPublicKey()); err != nil {
		return nil, fmt.Errorf("%w: the public key is not in PKIX form", block.ErrInvalid)
	}
	c.Fingerprint, c.SealingKey, c.ExpiresAt = sha256Of(in.GetPublicKey()), in.GetSealingKey(), s.config.Clock().Add(joinWindow).UnixNano()
	if c.SealedCaKey = v.Credential(c.Fingerprint).GetSealedCaKey(); c.SealedCaKey == nil {
		err := s.mayUseNewKey(v, c.Identity.GetName(), in.GetDirectory())
		if err != nil {
			return nil, err
		}
		if c.SealedCaKey, err = s.config.Authority.Seal(v.Security(), c.SealingKey); err != nil {
			return nil, err
		}
	}
	put := &metapb.SecurityCommand_PutCredential{Credential: c, Directory: in.GetDirectory()}
	if secret := in.GetJoinSecret(); len(secret) > 0 {
		put.TokenDigest = sha256Of(secret)
	}
	return s.putCredential(ctx, v.Security(), put)
}

// mayUseNewKey refuses a key that would lock out the node's real server. Only a server that lost
// its keys but kept its Raft log may replace them.
func (s *Service) mayUseNewKey(v *metadata.View, node, directory string) error {
	if err := metadata.CheckDirectory(v.Node(node), directory); err != nil {
		return err
	}
	if node == s.consensus.Name() || v.Node(node) != nil && s.nodes.lately(node) {
		return fmt.Errorf("%w: node %q is up with other keys: they can be replaced once its server has been stopped for %v",
			block.ErrUnavailable, node, s.nodes.downAfter)
	}
	return nil
}
