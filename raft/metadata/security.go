package metadata

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ErrTLSOff refuses an operation that needs TLS. It wraps block.ErrPrecondition.
var ErrTLSOff = fmt.Errorf("%w: TLS is off in this cluster: run `gabion tls enable` first", block.ErrPrecondition)

// Security returns the security state, or nil while TLS is off. Successive Views return the same
// pointer until the state changes.
func (v *View) Security() *metapb.Security { return v.security }

// TLSSettings returns the part of the security state that an operator sets.
func (v *View) TLSSettings() *metapb.SecurityCommand_Settings {
	trust := v.security.GetTrust()
	return &metapb.SecurityCommand_Settings{
		Mode: trust.GetMode(), PlainNbd: trust.GetPlainNbd(), CertificateLifetime: v.security.GetCertificateLifetime(),
	}
}

// editSecurity starts the next version of the security state and returns it. Its lists may be
// modified, but their elements are shared with earlier versions.
func (d *draft) editSecurity() *metapb.Security {
	old := d.security
	d.security = &metapb.Security{
		Version: old.Version + 1, Trust: proto.CloneOf(old.Trust), CertificateLifetime: old.CertificateLifetime,
		RotatedAt: old.RotatedAt, RotationForced: old.RotationForced, Removed: slices.Clone(old.Removed),
		Credentials: slices.Clone(old.Credentials), Tokens: slices.Clone(old.Tokens), Revoked: slices.Clone(old.Revoked),
	}
	return d.security
}

// overtaken refuses a command that the leader prepared from an earlier state.
func overtaken(what string) error {
	return fmt.Errorf("%w: %s changed during the call: try again", block.ErrUnavailable, what)
}

func (d *draft) applySecurity(c *metapb.SecurityCommand) error {
	switch {
	case c.GetEnable() != nil:
		return d.enableTLS(c.GetEnable())
	case d.security == nil:
		return ErrTLSOff
	case len(c.Ca) > 0 && !bytes.Equal(c.Ca, d.security.Trust.Ca):
		return overtaken("the cluster CA")
	}
	switch k := c.Kind.(type) {
	case *metapb.SecurityCommand_Set:
		return d.setTLS(k.Set.GetFrom(), k.Set.GetTo())
	case *metapb.SecurityCommand_StartRotation_:
		return d.startRotation(k.StartRotation)
	case *metapb.SecurityCommand_ForceRotation_:
		d.forceRotation()
	case *metapb.SecurityCommand_FinishRotation_:
		return d.finishRotation(k.FinishRotation)
	case *metapb.SecurityCommand_AddToken:
		return d.addJoinToken(k.AddToken)
	case *metapb.SecurityCommand_RevokeTokens:
		d.revokeJoinTokens()
	case *metapb.SecurityCommand_PutCredential_:
		return d.putCredential(k.PutCredential)
	case *metapb.SecurityCommand_ExtendCredential_:
		return d.extendCredential(k.ExtendCredential)
	case *metapb.SecurityCommand_Revoke:
		if k.Revoke.Undo {
			return d.undoRevocation(k.Revoke.Identity)
		}
		return d.revoke(k.Revoke.Identity)
	case *metapb.SecurityCommand_Prune_:
		d.pruneExpired(k.Prune)
	}
	return nil
}

func (d *draft) enableTLS(first *metapb.Security) error {
	if d.security != nil {
		return overtaken("the TLS mode")
	}
	if first.GetTrust().GetMode() != metapb.TLSMode_TLS_PREPARING {
		return fmt.Errorf("%w: an existing cluster must enable TLS in the mode preparing", block.ErrInvalid)
	}
	if err := d.startSecurity(first); err != nil {
		return err
	}
	if len(first.Credentials) != d.nodes.Len() || d.nodeWithoutKey() != nil {
		return overtaken("the set of servers")
	}
	return nil
}

// startSecurity stores the first security state of a cluster.
func (d *draft) startSecurity(first *metapb.Security) error {
	d.security = proto.CloneOf(first)
	slices.SortStableFunc(d.security.Credentials, func(a, b *metapb.Credential) int { return byFingerprint(a, b.Fingerprint) })
	d.emitTLSSettings()
	return validateSecurity(d.security)
}

func (d *draft) setTLS(from, to *metapb.SecurityCommand_Settings) error {
	switch current := d.TLSSettings(); {
	case proto.Equal(current, to):
		return nil
	case !proto.Equal(current, from):
		return overtaken("the TLS settings")
	case !modeFollows(from.Mode, to.GetMode()):
		return fmt.Errorf("%w: the TLS mode cannot change from %s to %s: see `gabion tls status`", block.ErrPrecondition, from.Mode.Text(), to.GetMode().Text())
	}
	if err := metapb.ValidateCertificateLifetime(time.Duration(to.CertificateLifetime)); err != nil {
		return err
	}
	s := d.editSecurity()
	s.Trust.Mode, s.Trust.PlainNbd, s.CertificateLifetime = to.Mode, to.PlainNbd, to.CertificateLifetime
	d.emitTLSSettings()
	return nil
}

// modeFollows reports whether a cluster with TLS may go directly from one mode to another.
func modeFollows(from, to metapb.TLSMode) bool {
	return to == from || to == from+1 || to == metapb.TLSMode_TLS_OPTIONAL
}

func (d *draft) emitTLSSettings() {
	s, exception := d.TLSSettings(), ""
	if s.PlainNbd {
		exception = ", NBD clients need no TLS"
	}
	d.emit(&metapb.Event{Type: TLSChanged}, "the TLS mode is %s%s, and certificates last %v", s.Mode.Text(), exception, time.Duration(s.CertificateLifetime))
}

// RotatingCA reports whether the cluster still trusts its previous CA.
func (v *View) RotatingCA() bool { return len(v.security.GetTrust().GetPreviousCa()) > 0 }

func (d *draft) startRotation(c *metapb.SecurityCommand_StartRotation) error {
	sameKey := func(a, b *metapb.Credential) bool {
		return bytes.Equal(a.Fingerprint, b.Fingerprint) && bytes.Equal(a.SealingKey, b.SealingKey)
	}
	switch {
	case d.security.Trust.Mode == metapb.TLSMode_TLS_PREPARING:
		return fmt.Errorf("%w: the servers are still preparing for TLS: see `gabion tls status`", block.ErrPrecondition)
	case d.RotatingCA():
		return fmt.Errorf("%w: the previous CA rotation has not finished: `gabion tls status` shows what it waits for", block.ErrPrecondition)
	case !slices.EqualFunc(d.serverCredentials(), c.Servers, sameKey):
		return overtaken("the set of servers")
	}
	s, sealed := d.editSecurity(), c.Servers
	s.Trust.PreviousCa, s.Trust.Ca, s.Trust.CrossCertificate = s.Trust.Ca, bytes.Clone(c.Ca), bytes.Clone(c.CrossCertificate)
	s.RotatedAt, s.RotationForced = d.time, c.Force
	for i, old := range s.Credentials {
		next := proto.CloneOf(old)
		next.Outdated = expires(old)
		if isServer(old) {
			next.SealedCaKey, sealed = bytes.Clone(sealed[0].SealedCaKey), sealed[1:]
		}
		s.Credentials[i] = next
	}
	d.emit(&metapb.Event{Type: CARotationStarted}, "the cluster has a new CA, and trusts the previous one until its certificates are replaced")
	d.revokeJoinTokens() // an earlier token must not obtain the new CA's key
	return validateSecurity(s)
}

func (d *draft) forceRotation() {
	if d.RotatingCA() && !d.security.RotationForced {
		d.editSecurity().RotationForced = true
		d.emit(&metapb.Event{Type: CARotationForced}, "the CA rotation no longer waits for clients")
	}
}

// finishRotation drops the previous CA. Outdated clients keep their keys, and thus their open
// connections. An outdated server that has yet to register loses its key: Raft could not reach it.
func (d *draft) finishRotation(c *metapb.SecurityCommand_FinishRotation) error {
	if !d.RotatingCA() {
		return nil
	}
	if !slices.EqualFunc(d.Nodes(), c.Nodes, func(n *metapb.Node, name string) bool { return n.Name == name }) {
		return overtaken("the set of servers")
	}
	s, cutShort := d.editSecurity(), 0
	s.Trust.PreviousCa, s.Trust.CrossCertificate, s.RotationForced = nil, nil, false
	s.Credentials = slices.DeleteFunc(s.Credentials, func(k *metapb.Credential) bool { return k.Outdated && isServer(k) })
	for i, old := range s.Credentials {
		if old.Outdated && old.ExpiresAt > c.Now {
			s.Credentials[i] = proto.CloneOf(old)
			s.Credentials[i].ExpiresAt = c.Now
			cutShort++
		}
	}
	d.emit(&metapb.Event{Type: CARotationFinished}, "the previous CA is no longer trusted; clients that still depended on it: %d", cutShort)
	return validateSecurity(s)
}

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
