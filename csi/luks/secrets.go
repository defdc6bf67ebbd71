package luks

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/internal/block"
)

// The keys of a Secret that name transit keys.
const (
	// previousIDsKey lists those whose wrapped keys are accepted, and replaced.
	previousIDsKey = "previousKmsKeyId"
	// nextIDPrefix and a volume's kmsKeyId give the one to use in its place. A PersistentVolume's
	// attributes cannot change.
	nextIDPrefix = "kmsKeyId."
)

func configuresKMS(key string) bool {
	return transit.IsSetting(key) || key == previousIDsKey || strings.HasPrefix(key, nextIDPrefix)
}

// secrets says what may open a volume, and what should open it from then on.
type secrets struct {
	// keyID is the transit key that should wrap the volume's key. If it is "", the current
	// passphrase should open the volume. Otherwise all passphrases are previous ones, if any.
	keyID       string
	passphrases keys
	accepted    []string        // the transit keys that a header may name
	service     *transit.Client // nil if accepted is empty
}

// secretsOf uses the default Secret only for a request without one, so that a mistyped key in a
// claim's Secret does not select the default passphrase.
func (a *Attacher) secretsOf(secret map[string]string, keyID string) (s secrets, err error) {
	if len(secret) == 0 {
		if secret, err = readSecretDir(a.cfg.SecretDir); err != nil {
			return s, err
		}
	}
	s.accepted = strings.Fields(strings.ReplaceAll(secret[previousIDsKey], ",", " "))
	parse := parseKeys
	if keyID != "" {
		s.keyID, parse = keyID, parsePassphrases
		if next, ok := secret[nextIDPrefix+keyID]; ok {
			s.keyID = strings.TrimSpace(next)
		}
		s.accepted = append(s.accepted, keyID, s.keyID)
	}
	if s.passphrases, err = parse(secret); err != nil || len(s.accepted) == 0 {
		return s, err
	}
	for _, name := range s.accepted {
		if !kms.ValidName(name) {
			return s, fmt.Errorf("%w: %.80q is not the name of a transit key: correct kmsKeyId, or %s or %sNAME in the Secret",
				block.ErrInvalid, name, previousIDsKey, nextIDPrefix)
		}
	}
	s.service, err = transit.New(secret, &a.logins)
	return s, err
}

// newKey returns a passphrase to be wrapped. It is in base64, as transit takes and returns it.
func newKey() passphrase {
	var key [32]byte
	_, _ = rand.Read(key[:]) // it never fails
	return passphrase(base64.StdEncoding.EncodeToString(key[:]))
}

func (s secrets) wrap(ctx context.Context, key passphrase) (token, error) {
	ciphertext, err := s.service.Wrap(ctx, s.keyID, string(key))
	return token{s.keyID, ciphertext}, err
}

// unwrap returns "" if there is no token, or its transit key is not accepted.
func (s secrets) unwrap(ctx context.Context, t token) (passphrase, error) {
	if !slices.Contains(s.accepted, t.KeyID) {
		return "", nil
	}
	key, err := s.service.Unwrap(ctx, t.KeyID, t.Ciphertext)
	return passphrase(key), err
}

// keys returns the passphrases together with an unwrapped key, which may be "".
func (s secrets) keys(unwrapped passphrase) keys {
	switch {
	case unwrapped == "":
		return s.passphrases
	case s.keyID == "":
		return s.passphrases.with(unwrapped)
	}
	return keys{unwrapped}.with(s.passphrases...)
}

// explain replaces the error for a wrong passphrase, if the cause is a wrapped key or its absence.
func (s secrets) explain(wrong error, h header) error {
	switch {
	case slices.Contains(s.accepted, h.token.KeyID):
		return fmt.Errorf("%w: the key that transit key %q unwrapped does not open it; nothing was changed: check the key service, "+
			"or restore a snapshot or a backup of the header", block.ErrPermission, h.token.KeyID)
	case h.token != token{}:
		return fmt.Errorf("%w: its key is wrapped by transit key %q, which is not its kmsKeyId; nothing was changed: use a class or "+
			"PersistentVolume with that kmsKeyId, or replace the key by listing it as %s in the Secret", block.ErrPermission, h.token.KeyID, previousIDsKey)
	case h.unfinished:
		return fmt.Errorf("%w: its LUKS2 header has lost its wrapped key; nothing was changed: restore a snapshot or a backup of the header", block.ErrCorrupt)
	case s.keyID != "":
		return fmt.Errorf("%w: its LUKS2 header has no valid wrapped key, and no passphrase of the Secret opens it; nothing was changed: "+
			"if it is a copy of a volume with a passphrase, give that as %s", block.ErrPermission, previousPrefix)
	}
	return wrong
}
