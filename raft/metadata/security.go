package metadata

import (
	"bytes"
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
