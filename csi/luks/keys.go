package luks

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/keytext"
	"github.com/gabion-storage/gabion/internal/text"
)

// The keys of a Secret. Every key that starts with previousPrefix holds a previous passphrase.
const (
	currentKey     = "passphrase"
	previousPrefix = "previousPassphrase"
)

const (
	// maxPassphrase is in bytes. It fits the smallest pipe, so passing it on never blocks.
	maxPassphrase = 4096
	// maxPrevious bounds the key derivations of one Unlock.
	maxPrevious = 8
	// maxSetting is the size limit of a Kubernetes Secret.
	maxSetting = 1 << 20
)

// passphrase is never empty.
type passphrase string

// Format keeps a passphrase out of messages.
func (passphrase) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "(secret)") }

// parsePassphrase drops trailing line ends, which editors and echo add unnoticed. source names the
// value's origin in errors.
func parsePassphrase(source, value string) (passphrase, error) {
	if len(value) > maxPassphrase {
		return "", fmt.Errorf("%w: %s is too long: a passphrase has at most %d bytes", block.ErrInvalid, source, maxPassphrase)
	}
	if value = strings.TrimRight(value, "\r\n"); value == "" {
		return "", fmt.Errorf("%w: %s is empty: put a passphrase there", block.ErrInvalid, source)
	}
	return passphrase(value), nil
}

// flaw says why a passphrase must not get a new key slot, or returns "". Existing slots still open.
func (p passphrase) flaw() string {
	found := keytext.Invisible(string(p))
	if found == "" {
		return ""
	}
	return fmt.Sprintf("the passphrase has invisible bytes, which a copy of it would lack (%s): remove them from the Secret or key file, "+
		"and give the present value as %s or --previous-key-file to volumes that already use it", found, previousPrefix)
}

// keys holds distinct passphrases: the current one, then the previous ones.
type keys []passphrase

func (k keys) current() passphrase    { return k[0] }
func (k keys) previous() []passphrase { return k[1:] }

// with appends the passphrases that k lacks, so that the current one is never also a previous one.
func (k keys) with(more ...passphrase) keys {
	for _, p := range more {
		if !slices.Contains(k, p) {
			k = append(slices.Clip(k), p)
		}
	}
	return k
}

// hint returns a remark about the first passphrase that has invisible bytes, or "".
func (k keys) hint() string {
	for _, p := range k {
		if hint := keytext.Hint(string(p)); hint != "" {
			return hint
		}
	}
	return ""
}

// parseKeys reads the passphrases of a Secret, and ignores its other keys.
func parseKeys(secret map[string]string) (keys, error) {
	if _, ok := secret[currentKey]; !ok {
		return nil, fmt.Errorf("%w: it is encrypted, and this node has no passphrase for it: put one under the key %q of the Secret that the "+
			"StorageClass names in csi.storage.k8s.io/node-stage-secret-name, or of the chart's encryption.defaultSecret if it names none",
			block.ErrPrecondition, currentKey)
	}
	return parsePassphrases(secret)
}

// parsePassphrases is parseKeys for a Secret that need not have a current passphrase, or any.
func parsePassphrases(secret map[string]string) (keys, error) {
	var all keys
	for _, name := range slices.Sorted(maps.Keys(secret)) { // currentKey sorts before previousPrefix
		if !holdsPassphrase(name) {
			continue
		}
		p, err := parsePassphrase(fmt.Sprintf("key %.80q of the Secret", name), secret[name])
		if err != nil {
			return nil, err
		}
		all = all.with(p)
	}
	if n := len(all) - 1; n > maxPrevious {
		return nil, fmt.Errorf("%w: %d previous passphrases were given: keep at most %d", block.ErrInvalid, n, maxPrevious)
	}
	return all, nil
}

func holdsPassphrase(key string) bool {
	return key == currentKey || strings.HasPrefix(key, previousPrefix)
}

// ReadKeyFiles returns the Secret that holds the passphrases of these files, for Attacher.Unlock.
func ReadKeyFiles(current string, previous []string) (map[string]string, error) {
	files := map[string]string{currentKey: current}
	for i, path := range previous {
		files[fmt.Sprint(previousPrefix, i)] = path
	}
	secret := map[string]string{}
	for key, path := range files {
		p, err := readKeyFile(path)
		if err != nil {
			return nil, err
		}
		secret[key] = string(p)
	}
	_, err := parseKeys(secret)
	return secret, err
}

// readSecretDir reads a mounted Secret, which has one file per key. A missing directory is an empty
// Secret.
func readSecretDir(dir string) (map[string]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: --encryption-secret-dir: %w", block.ErrPrecondition, err)
	}
	secret := map[string]string{}
	for _, e := range entries {
		switch key, path := e.Name(), filepath.Join(dir, e.Name()); {
		case holdsPassphrase(key):
			p, err := readKeyFile(path)
			if err != nil {
				return nil, err
			}
			secret[key] = string(p)
		case configuresKMS(key):
			if secret[key], err = text.ReadFile(path, maxSetting); err != nil {
				return nil, fmt.Errorf("%w: --encryption-secret-dir: %w", block.ErrPrecondition, err)
			}
		}
	}
	return secret, nil
}

func readKeyFile(path string) (passphrase, error) {
	var value []byte
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		value, err = io.ReadAll(io.LimitReader(f, maxPassphrase+1))
	}
	if err != nil {
		return "", fmt.Errorf("%w: cannot read a key file: %w", block.ErrPrecondition, err)
	}
	return parsePassphrase("key file "+path, string(value))
}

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
