package luks

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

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
