package pki

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

const (
	tokenPrefix = "gabion1"
	secretSize  = 32
)

// JoinToken lets a new server and its cluster authenticate each other.
type JoinToken struct {
	Pin    []byte // the fingerprint of the CA's key
	Secret []byte
}

// NewJoinToken returns a token with a random secret and no pin yet.
func NewJoinToken() JoinToken {
	t := JoinToken{Secret: make([]byte, secretSize)}
	_, _ = rand.Read(t.Secret) // never fails
	return t
}

// ParseJoinToken is the inverse of Reveal. It ignores surrounding white space and a byte order
// mark. An error does not repeat the text.
func ParseJoinToken(line string) (JoinToken, error) {
	parts := strings.Split(strings.TrimSpace(text.Normalize([]byte(line))), ".")
	if len(parts) == 3 && parts[0] == tokenPrefix {
		pin, pinErr := base64.RawURLEncoding.DecodeString(parts[1])
		secret, secretErr := base64.RawURLEncoding.DecodeString(parts[2])
		if pinErr == nil && secretErr == nil && len(pin) == sha256.Size && len(secret) == secretSize {
			return JoinToken{pin, secret}, nil
		}
	}
	return JoinToken{}, fmt.Errorf("%w: not a join token: expected the line that `gabion token create` prints, as UTF-8 text", block.ErrInvalid)
}

// Digest returns what the cluster stores instead of the secret.
func (t JoinToken) Digest() []byte { return Fingerprint(t.Secret) }

// Reveal returns the token's text, including the secret.
func (t JoinToken) Reveal() string {
	return tokenPrefix + "." + base64.RawURLEncoding.EncodeToString(t.Pin) + "." + base64.RawURLEncoding.EncodeToString(t.Secret)
}

// Format keeps the secret out of logs and errors.
func (JoinToken) Format(f fmt.State, _ rune) { _, _ = fmt.Fprint(f, tokenPrefix+".…") }

// ClientTLS returns a client configuration that trusts only servers of the pinned CA.
func (t JoinToken) ClientTLS() *tls.Config {
	return DialTLS(ServerName, func(chain []*x509.Certificate) error {
		for i, c := range chain {
			if i > 0 && bytes.Equal(Fingerprint(c.RawSubjectPublicKeyInfo), t.Pin) {
				return VerifyServer(chain, chain[i:i+1])
			}
		}
		return fmt.Errorf("%w: the join token is for another cluster, or for a CA that was replaced: run `gabion token create` again", block.ErrPermission)
	})
}
