package trust

import (
	"crypto/x509"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Newest returns the newer of a state and the one in the data directory. It does not adopt either.
// A stored state that is missing or damaged is ignored, because a recovery replaces it.
func (k *Keeper) Newest(state *metapb.Security) *metapb.Security {
	if stored, err := k.store.loadState(); err == nil && stored.GetVersion() > state.GetVersion() {
		return stored
	}
	return state
}

// Successor returns the first state of a new metadata epoch. It keeps only the settings and the
// revocations of a stale state, whose CA, keys and tokens may have been retired since.
func (k *Keeper) Successor(stale *metapb.Security, version uint64) (*metapb.Security, error) {
	keys, err := k.Keys()
	if err != nil {
		return nil, err
	}
	return k.NewCA(&metapb.Security{
		Version: max(version, stale.GetVersion()+1), CertificateLifetime: stale.GetCertificateLifetime(),
		Trust:       &metapb.Trust{Mode: max(stale.GetTrust().GetMode(), metapb.TLSMode_TLS_OPTIONAL), PlainNbd: stale.GetTrust().GetPlainNbd()},
		Credentials: []*metapb.Credential{{Identity: k.identity(), Fingerprint: pki.Fingerprint(keys.PublicDER), SealingKey: keys.SealingKey()}},
		Revoked:     slices.DeleteFunc(slices.Clone(stale.GetRevoked()), k.identity().Equal),
	})
}

// IsServerKey reports whether a certificate, from any issuer, has the key of a registered server.
func (k *Keeper) IsServerKey(leaf *x509.Certificate) bool {
	holder := k.view.Load().holders[string(pki.Fingerprint(leaf.RawSubjectPublicKeyInfo))]
	return holder.GetIdentity().GetRole() == metapb.Identity_SERVER
}
