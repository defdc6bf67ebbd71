package credentials

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Enroll exchanges a Kubernetes ServiceAccount token for credentials, and stores them. The client
// api must present no certificate: see pki.AnonymousTLS. An identity keeps its previous key, so
// that its open connections stay valid.
func (s *Source) Enroll(ctx context.Context, api metapb.MetadataClient, id *metapb.Identity, token string) error {
	key, err := s.keyOf(id)
	if err != nil {
		return err
	}
	r, err := api.Enroll(ctx, &metapb.EnrollRequest{
		Identity: id, PublicKey: key.PublicDER, Proof: &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token},
	})
	if err != nil {
		return err
	}
	return s.accept(key, r.GetIssued())
}

func (s *Source) keyOf(id *metapb.Identity) (pki.Key, error) {
	_ = s.reload() // missing or damaged credentials get a new key
	if c := s.held(); c != nil && c.Identity.Equal(id) && pki.Managed(c.Leaf()) {
		return c.Key, nil
	}
	return pki.NewKey()
}

// Issue has an admin's client register a new key, and stores the credentials. A lifetime of 0 is
// the cluster's default.
func (s *Source) Issue(ctx context.Context, admin metapb.MetadataClient, id *metapb.Identity, lifetime time.Duration) error {
	key, err := pki.NewKey()
	if err != nil {
		return err
	}
	issued, err := admin.IssueCredential(ctx, &metapb.IssueCredentialRequest{Identity: id, PublicKey: key.PublicDER, Lifetime: int64(lifetime)})
	if err != nil {
		return err
	}
	return s.accept(key, issued)
}

// accept stores credentials if they have changed.
func (s *Source) accept(key pki.Key, issued *metapb.IssuedCertificate) error {
	c, err := pki.NewCredentials(key, issued.GetCertificate(), issued.GetTrust())
	if err != nil {
		return err
	}
	s.setPlainNBD(issued.GetTrust().GetPlainNbd())
	if held := s.held(); held != nil && same(held, c) {
		return nil
	}
	return s.store(c)
}

// CreateJoinToken has an admin's client register a new join token, and returns it with its expiry.
// The secret does not leave this process.
func CreateJoinToken(ctx context.Context, admin metapb.MetadataClient, lifetime time.Duration) (pki.JoinToken, time.Time, error) {
	token := pki.NewJoinToken()
	r, err := admin.CreateJoinToken(ctx, &metapb.CreateJoinTokenRequest{Digest: token.Digest(), Lifetime: int64(lifetime)})
	if err != nil {
		return pki.JoinToken{}, time.Time{}, err
	}
	cas, err := pki.TrustedCAs(r.GetTrust())
	if err != nil {
		return pki.JoinToken{}, time.Time{}, err
	}
	token.Pin = pki.Fingerprint(cas[0].RawSubjectPublicKeyInfo)
	return token, time.Unix(0, r.GetExpiresAt()).UTC(), nil
}
