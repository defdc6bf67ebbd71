package metadata

import (
	"crypto/subtle"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ErrJoinToken refuses a join token. It wraps block.ErrPermission.
var ErrJoinToken = fmt.Errorf("%w: the join token has expired or was revoked: run `gabion token create` again", block.ErrPermission)

// JoinToken returns the token with a digest, or nil. It may have expired.
func (v *View) JoinToken(digest []byte) *metapb.JoinToken {
	for _, t := range v.security.GetTokens() {
		if subtle.ConstantTimeCompare(t.Digest, digest) == 1 {
			return t
		}
	}
	return nil
}

func (d *draft) addJoinToken(t *metapb.JoinToken) error {
	if err := validateJoinToken(t); err != nil || d.JoinToken(t.Digest) != nil {
		return err
	}
	if len(d.security.Tokens) >= maxJoinTokens {
		return fmt.Errorf("%w: a cluster has at most %d join tokens: use one token for several servers, or run `gabion token revoke`", block.ErrTooLarge, maxJoinTokens)
	}
	s := d.editSecurity()
	s.Tokens = append(s.Tokens, proto.CloneOf(t))
	d.emit(&metapb.Event{Type: JoinTokenCreated}, "a new join token is valid until %s", time.Unix(0, t.ExpiresAt).UTC().Format(time.RFC3339))
	return nil
}

func (d *draft) revokeJoinTokens() {
	if len(d.security.Tokens) > 0 {
		d.editSecurity().Tokens = nil
		d.emit(&metapb.Event{Type: JoinTokensRevoked}, "all join tokens were revoked")
	}
}
