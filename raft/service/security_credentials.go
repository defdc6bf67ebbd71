package service

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func sha256Of(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}

func isClient(c *metapb.Credential) bool { return c.GetIdentity().GetRole() != metapb.Identity_SERVER }

// IssueCredential implements the API.
func (s *Service) IssueCredential(ctx context.Context, in *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error) {
	c := &metapb.Credential{Identity: in.GetIdentity(), Lifetime: in.GetLifetime()}
	if err := metadata.ValidateIdentity(c.Identity); err != nil {
		return nil, err
	}
	if !isClient(c) {
		return nil, fmt.Errorf("%w: a server gets its credentials by joining: run `gabion token create`", block.ErrInvalid)
	}
	v, err := s.secured(ctx)
	if err != nil {
		return nil, err
	}
	return s.registerClient(ctx, v.Security(), c, in.GetPublicKey())
}

// registerClient completes a client's credential, commits it and returns its certificate.
func (s *Service) registerClient(ctx context.Context, state *metapb.Security, c *metapb.Credential, publicKey []byte) (*metapb.IssuedCertificate, error) {
	certificate, err := s.issue(state, c, publicKey)
	if err != nil {
		return nil, err
	}
	c.Fingerprint, c.ExpiresAt = sha256Of(certificate.RawSubjectPublicKeyInfo), certificate.NotAfter.UnixNano()
	if _, err := s.putCredential(ctx, state, &metapb.SecurityCommand_PutCredential{Credential: c}); err != nil {
		return nil, err
	}
	return &metapb.IssuedCertificate{Trust: state.GetTrust(), Certificate: certificate.Raw}, nil
}

// putCredential commits a credential, unless the CA has changed since the given state.
func (s *Service) putCredential(ctx context.Context, from *metapb.Security, put *metapb.SecurityCommand_PutCredential) (*metapb.Security, error) {
	return s.changeSecurity(ctx, &metapb.SecurityCommand{Ca: from.GetTrust().GetCa(), Kind: &metapb.SecurityCommand_PutCredential_{PutCredential: put}})
}

// issue signs a client's certificate. Soon after the previous one it gets the same expiry, so that
// a client which fails to store its certificates does not cause a log entry for each.
func (s *Service) issue(state *metapb.Security, c *metapb.Credential, publicKey []byte) (*x509.Certificate, error) {
	lifetime := time.Duration(cmp.Or(c.GetLifetime(), state.GetCertificateLifetime()))
	if err := metapb.ValidateCertificateLifetime(lifetime); err != nil {
		return nil, err
	}
	if left := time.Unix(0, c.GetExpiresAt()).Sub(s.config.Clock()); left > lifetime-lifetime/10 {
		lifetime = min(lifetime, left)
	}
	return s.config.Authority.Issue(state, c.GetIdentity(), publicKey, lifetime)
}

// RenewCredential implements the API.
func (s *Service) RenewCredential(ctx context.Context, in *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error) {
	v, err := s.secured(ctx)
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
	if caller := callerOf(ctx).Identity; !caller.Equal(c.GetIdentity()) {
		return nil, fmt.Errorf("%w: %s cannot renew the certificate of %s", block.ErrPermission, caller.Text(), c.GetIdentity().Text())
	}
	return s.renew(ctx, v.Security(), c, stored)
}

func (s *Service) renew(ctx context.Context, state *metapb.Security, c *metapb.Credential, stored *x509.Certificate) (*metapb.IssuedCertificate, error) {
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
	if !s.config.Clock().Before(expiry) { // the connection has outlived the certificate
		return nil, fmt.Errorf("%w: the certificate of %s has expired, or its CA was replaced: ask an admin to run `gabion credentials create`",
			block.ErrPermission, c.GetIdentity().Text())
	}
	if !confirmed || s.config.Authority.Due(stored) {
		if latest, err = s.issue(state, c, stored.RawSubjectPublicKeyInfo); err != nil {
			return nil, err
		}
		out.Certificate = latest.Raw
	}
	extend := &metapb.SecurityCommand_ExtendCredential{Fingerprint: c.GetFingerprint(), ExpiresAt: latest.NotAfter.UnixNano(), Confirmed: confirmed}
	return out, s.proposeSecurity(ctx, &metapb.SecurityCommand{Ca: ca.Raw, Kind: &metapb.SecurityCommand_ExtendCredential_{ExtendCredential: extend}})
}

// RevokeCredential implements the API.
func (s *Service) RevokeCredential(ctx context.Context, in *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error) {
	if _, err := s.secured(ctx); err != nil {
		return nil, err
	}
	_, err := s.changeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Revoke{Revoke: in}})
	return &metapb.RevokeCredentialResponse{}, err
}
