package trust

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// qemu reads its credentials only at its start. This file lets it reconnect for as long as its
// attachment exists; see "Attachments outlive certificates" in DESIGN.md.

// IdentifyNBD is Identify for the NBD port. It also accepts the registered key of a node whose
// certificate has expired or lost its CA, and then returns when that happened. The caller must
// confine such a client to the attachments that its node had by then.
func (k *Keeper) IdentifyNBD(state *tls.ConnectionState) (id *metapb.Identity, lapsed time.Time, _ error) {
	id, refusal := k.Identify(state)
	if refusal == nil {
		return id, time.Time{}, nil
	}
	v, leaf := k.view.Load(), state.PeerCertificates[0]
	id, err := v.holderOf(leaf)
	if err != nil || !pki.Managed(leaf) || id.GetRole() != metapb.Identity_NODE {
		return nil, time.Time{}, refusal
	}
	end := leaf.NotAfter.UnixNano()
	if !slices.ContainsFunc(v.own.CAs, func(ca *x509.Certificate) bool { return leaf.CheckSignatureFrom(ca) == nil }) {
		// Nothing vouches for the certificate's dates, so the cluster's own records bound them.
		end = min(end, v.state.GetRotatedAt(), v.holders[string(pki.Fingerprint(leaf.RawSubjectPublicKeyInfo))].GetExpiresAt())
	}
	if lapsed = time.Unix(0, end); end <= 0 || lapsed.After(time.Now()) {
		return nil, time.Time{}, refusal
	}
	return id, lapsed, nil
}

// presentToNBD returns the server's certificate of the cluster CA, with a chain that leads back to the
// earlier CAs too.
func (v *view) presentToNBD() *tls.Certificate {
	c, trust := v.own.Certificate(), v.state.GetTrust()
	if earlier := trust.GetEarlierCrossCertificates(); len(earlier) > 0 {
		// The chain's last certificate is a self-signed CA, at which a client would stop.
		c.Certificate = slices.Concat(c.Certificate[:len(c.Certificate)-1], earlier)
	}
	return c
}
