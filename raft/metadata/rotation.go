package metadata

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
