package metadata

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// These limits keep the security state within one snapshot record, and a rotation within one
// command.
const (
	maxCredentials       = 10000
	maxServerCredentials = 2048 // part of maxCredentials
	maxRevoked           = 8192
	maxJoinTokens        = 1024

	maxCertificate = 4096 // bytes
	maxSealingKey  = 64   // bytes
	maxSealedKey   = 256  // bytes
)

// ValidateIdentity returns ErrInvalid unless a key can be registered for the identity.
func ValidateIdentity(id *metapb.Identity) error {
	if _, err := metapb.ParseIdentity(id.Text()); err != nil || id.Role != metapb.Identity_SERVER {
		return err
	}
	return ValidateNodeName(id.Name)
}

func sized(b []byte, limit int) bool { return len(b) > 0 && len(b) <= limit }

func validateCredential(c *metapb.Credential) error {
	if err := ValidateIdentity(c.GetIdentity()); err != nil {
		return err
	}
	fitsRole := expires(c) && len(c.SealingKey)+len(c.SealedCaKey) == 0
	if isServer(c) {
		fitsRole = sized(c.SealingKey, maxSealingKey) && sized(c.SealedCaKey, maxSealedKey)
	}
	if !fitsRole || len(c.Fingerprint) != sha256.Size {
		return fmt.Errorf("%w: the credential of %s is malformed", block.ErrInvalid, c.Identity.Text())
	}
	return metapb.ValidateCertificateLifetime(cmp.Or(time.Duration(c.Lifetime), metapb.DefaultCertificateLifetime))
}

func validateJoinToken(t *metapb.JoinToken) error {
	if len(t.Digest) != sha256.Size {
		return fmt.Errorf("%w: the digest of a join token must have %d bytes, not %d", block.ErrInvalid, sha256.Size, len(t.Digest))
	}
	return nil
}

func validTrust(t *metapb.Trust) bool {
	noRotation := len(t.GetPreviousCa())+len(t.GetCrossCertificate()) == 0
	return t.GetMode() != metapb.TLSMode_TLS_OFF && sized(t.Ca, maxCertificate) &&
		(noRotation || sized(t.PreviousCa, maxCertificate) && sized(t.CrossCertificate, maxCertificate) && !bytes.Equal(t.Ca, t.PreviousCa))
}

// validateSecurity checks the invariants that do not depend on the rest of the state.
func validateSecurity(s *metapb.Security) error {
	if s.Version == 0 || !validTrust(s.Trust) {
		return fmt.Errorf("%w: the security state lacks a version, a mode or a valid CA", block.ErrInvalid)
	}
	err := metapb.ValidateCertificateLifetime(time.Duration(s.CertificateLifetime))
	servers := map[string]bool{}
	for i, c := range s.Credentials {
		name := c.Identity.GetName()
		if i > 0 && byFingerprint(s.Credentials[i-1], c.Fingerprint) >= 0 || isServer(c) && servers[name] {
			return fmt.Errorf("%w: the key of %s is not unique, or out of order", block.ErrInvalid, c.Identity.Text())
		}
		if isServer(c) {
			servers[name] = true
		}
		err = cmp.Or(err, validateCredential(c))
	}
	for _, t := range s.Tokens {
		err = cmp.Or(err, validateJoinToken(t))
	}
	for _, id := range s.Revoked {
		err = cmp.Or(err, ValidateIdentity(id))
	}
	if len(s.Credentials) > maxCredentials || len(servers) > maxServerCredentials || len(s.Tokens) > maxJoinTokens || len(s.Revoked) > maxRevoked {
		return fmt.Errorf("%w: the security state exceeds its limits", block.ErrTooLarge)
	}
	return err
}

// nodeWithoutKey returns a node that has no permanent key, or nil.
func (v *View) nodeWithoutKey() *metapb.Node {
	permanent := map[string]bool{}
	for _, c := range v.serverCredentials() {
		permanent[c.Identity.Name] = !expires(c) && !c.Outdated
	}
	for n := range values(v.nodes) {
		if !permanent[n.Name] {
			return n
		}
	}
	return nil
}

func checkSecurity(v *View) error {
	if v.security == nil {
		return nil
	}
	if err := validateSecurity(v.security); err != nil {
		return broken("%v", err)
	}
	if n := v.nodeWithoutKey(); n != nil {
		return broken("node %q has no permanent key", n.Name)
	}
	return nil
}
