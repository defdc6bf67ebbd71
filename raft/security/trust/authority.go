package trust

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// This file holds the operations that need the CA key; see access.Authority.

// Bootstrap creates and adopts the first state of a cluster that requires TLS.
func (k *Keeper) Bootstrap(plainNBD bool, lifetime time.Duration) error {
	required := &metapb.Trust{Mode: metapb.TLSMode_TLS_REQUIRED, PlainNbd: plainNBD}
	state, err := k.Successor(&metapb.Security{CertificateLifetime: int64(lifetime), Trust: required}, 1)
	if err != nil {
		return err
	}
	return k.Adopt(state)
}

// NewCA returns a copy of the state with a new CA, whose key is sealed to every server.
func (k *Keeper) NewCA(state *metapb.Security) (*metapb.Security, error) {
	ca, err := pki.NewCA()
	if err != nil {
		return nil, err
	}
	old, next := state.GetTrust(), proto.CloneOf(state)
	next.Trust = &metapb.Trust{Mode: old.GetMode(), PlainNbd: old.GetPlainNbd(), Ca: ca.Certificate.Raw, PreviousCa: old.GetCa()}
	if len(old.GetCa()) > 0 {
		previous, err := k.ca(state)
		if err != nil {
			return nil, err
		}
		cross, err := previous.CrossSign(ca)
		if err != nil {
			return nil, err
		}
		next.Trust.CrossCertificate = cross.Raw
	}
	for _, c := range next.GetCredentials() {
		if c.GetIdentity().GetRole() != metapb.Identity_SERVER {
			continue
		}
		if c.SealedCaKey, err = ca.Seal(c.GetSealingKey()); err != nil {
			return nil, fmt.Errorf("%s: %w", c.GetIdentity().Text(), err)
		}
	}
	return next, nil
}

// Seal encrypts the CA key to another server.
func (k *Keeper) Seal(state *metapb.Security, sealingKey []byte) ([]byte, error) {
	ca, err := k.ca(state)
	if err != nil {
		return nil, err
	}
	return ca.Seal(sealingKey)
}

// Issue signs a client's certificate.
func (k *Keeper) Issue(state *metapb.Security, id *metapb.Identity, publicKey []byte, lifetime time.Duration) (*x509.Certificate, error) {
	ca, err := k.ca(state)
	if err != nil {
		return nil, err
	}
	return ca.Issue(pki.Request{Identity: id, PublicKey: publicKey, At: time.Now(), Lifetime: lifetime})
}

// Due reports whether a certificate is old enough to be renewed.
func (*Keeper) Due(certificate *x509.Certificate) bool { return pki.Due(certificate, time.Now()) }

func (k *Keeper) ca(state *metapb.Security) (*pki.CA, error) {
	keys, err := k.Keys()
	if err != nil {
		return nil, err
	}
	return k.unseal(keys, state)
}

func (k *Keeper) unseal(keys *pki.ServerKeys, state *metapb.Security) (*pki.CA, error) {
	fingerprint := pki.Fingerprint(keys.PublicDER)
	for _, c := range state.GetCredentials() {
		if bytes.Equal(c.GetFingerprint(), fingerprint) {
			return keys.Unseal(state.GetTrust().GetCa(), c.GetSealedCaKey())
		}
	}
	return nil, fmt.Errorf("%w: the cluster does not know this server's key, so the server was removed or has lost its keys: %s",
		block.ErrPermission, k.store.enrollAdvice())
}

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
