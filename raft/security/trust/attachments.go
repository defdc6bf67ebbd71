package trust

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// IdentifyNBD is Identify for the NBD port. It also accepts an expired certificate of a node, because
// qemu reads its credentials only at its start. If the certificate has expired, the caller must confine
// the client to the attachments of that time. See "Attachments outlive certificates" in DESIGN.md.
func (k *Keeper) IdentifyNBD(state *tls.ConnectionState) (id *metapb.Identity, expired time.Time, err error) {
	if state != nil && len(state.PeerCertificates) > 0 {
		if leaf := state.PeerCertificates[0]; time.Now().After(leaf.NotAfter) {
			if expired = leaf.NotAfter; k.view.Load().issuedToNode(leaf) {
				k.markVerified(state)
			}
		}
	}
	id, err = k.Identify(state)
	return id, expired, err
}

// issuedToNode reports whether a trusted cluster CA has signed a certificate for the role node.
func (v *view) issuedToNode(leaf *x509.Certificate) bool {
	id, err := pki.IdentityOf(leaf)
	return err == nil && id.GetRole() == metapb.Identity_NODE && pki.Managed(leaf) &&
		slices.ContainsFunc(v.own.CAs, func(ca *x509.Certificate) bool { return leaf.CheckSignatureFrom(ca) == nil })
}
