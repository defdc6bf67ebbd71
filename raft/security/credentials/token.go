package credentials

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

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
