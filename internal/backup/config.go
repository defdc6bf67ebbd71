package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"golang.org/x/crypto/scrypt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/keytext"
)

const (
	defaultCost = 15 // scrypt needs 32 MiB
	maxCost     = 17
	saltSize    = 32
)

// config is the one object that is neither compressed nor encrypted. Only an upgrade changes it.
type config struct {
	Format     int         `json:"format"`
	Nonce      []byte      `json:"nonce"`      // makes the configuration of every repository different
	Encryption *encryption `json:"encryption"` // null if there is none
	// ID is the repository's id, if it was upgraded. Otherwise the id is a hash of this object.
	ID string `json:"id,omitempty"`
	// Upgrading means that some backups may lack their links.
	Upgrading bool `json:"upgrading,omitempty"`
}

type encryption struct {
	Cost     int    `json:"scrypt_log_n"`
	Salt     []byte `json:"salt"`
	Check    []byte `json:"key_check"`
	Checksum []byte `json:"checksum"` // tells damage to the other fields from a wrong key
}

type keys struct{ cipher, hash, check []byte }

func newConfig(secret []byte, cost, format int) (config, error) {
	c := config{Format: format, Nonce: randomBytes(16)}
	if secret == nil {
		return c, nil
	}
	if found := keytext.Invisible(string(secret)); found != "" {
		return config{}, fmt.Errorf("%w: the key file has invisible bytes, which a copy of the key would lack (%s); "+
			"save it as UTF-8 without them, or make a key with `head -c 32 /dev/urandom | base64`", block.ErrInvalid, found)
	}
	e := &encryption{Cost: cost, Salt: randomBytes(saltSize)}
	k, err := e.derive(secret)
	if err != nil {
		return config{}, err
	}
	e.Check = k.check
	e.Checksum = e.sum()
	c.Encryption = e
	return c, nil
}

func (e *encryption) sum() []byte {
	sum := sha256.Sum256(bytes.Join([][]byte{{byte(e.Cost)}, e.Salt, e.Check}, nil))
	return sum[:]
}

func (e *encryption) derive(secret []byte) (*keys, error) {
	k, err := scrypt.Key(secret, e.Salt, 1<<e.Cost, 8, 1, 96)
	if err != nil {
		return nil, fmt.Errorf("%w: deriving the key: %v", block.ErrInvalid, err)
	}
	return &keys{cipher: k[:32], hash: k[32:64], check: k[64:]}, nil
}

// checkFormat reads only the version of a JSON object, since a newer one may differ in all else.
func checkFormat(key string, data []byte) error {
	var header struct {
		Format int `json:"format"`
	}
	if err := json.Unmarshal(data, &header); err != nil || header.Format < firstFormat {
		return damaged(key, "is not JSON with a format version")
	}
	if header.Format > newestFormat {
		return fmt.Errorf("%w: object %s has backup format %d, and this program reads formats up to %d; use a newer gabion", block.ErrFormat, key, header.Format, newestFormat)
	}
	return nil
}

var repositoryIDPattern = regexp.MustCompile(`^([0-9a-f]{16})?$`)

func parseConfig(data []byte) (config, error) {
	if err := checkFormat(configKey, data); err != nil {
		return config{}, err
	}
	var c config
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&c); err != nil || !repositoryIDPattern.MatchString(c.ID) {
		return config{}, damaged(configKey, "has an invalid field")
	}
	if e := c.Encryption; e != nil && (e.Cost < 1 || e.Cost > maxCost || len(e.Salt) != saltSize || !bytes.Equal(e.Checksum, e.sum())) {
		return config{}, damaged(configKey, "has invalid encryption parameters")
	}
	return c, nil
}

// write stores the configuration with put, after its spare copy.
func (c config) write(ctx context.Context, s store, put func(context.Context, string, []byte) error) error {
	data, err := json.Marshal(c)
	if err != nil {
		return err
	}
	data = append(data, '\n')
	// Without the salt, the key would decrypt nothing. The copy of an upgraded repository must not stay
	// behind. Any other waits for the first backup, because no key would expose the copy of a lost race.
	if c.Encryption != nil || c.ID != "" {
		if err := s.put(ctx, c.copyKey(data), data); err != nil {
			return err
		}
	}
	return put(ctx, configKey, data)
}

// identify returns the id of the repository whose configuration was parsed from data.
func (c config) identify(data []byte) string {
	sum := sha256.Sum256(data)
	return cmp.Or(c.ID, hex.EncodeToString(sum[:8]))
}

// unlock returns the keys, or nil for a repository without encryption.
func (c config) unlock(secret []byte) (*keys, error) {
	switch {
	case c.Encryption == nil && secret == nil:
		return nil, nil
	case c.Encryption == nil:
		return nil, fmt.Errorf("%w: a key file was given, but the repository is not encrypted; use a new directory or prefix for encrypted backups", block.ErrPermission)
	case secret == nil:
		return nil, fmt.Errorf("%w: the repository is encrypted; give its key file", block.ErrPermission)
	}
	k, err := c.Encryption.derive(secret)
	if err != nil {
		return nil, err
	}
	if !hmac.Equal(k.check, c.Encryption.Check) {
		return nil, fmt.Errorf("%w: wrong key%s; give the key file that the repository was created with", block.ErrPermission, keytext.Hint(string(secret)))
	}
	return k, nil
}

// IsRepository reports whether a directory has the configuration of a repository. It needs no key.
func IsRepository(dir string) bool {
	_, err := os.Lstat(filepath.Join(dir, configKey))
	return err == nil
}

const copyRoot = "config-copies/"

// copyKey returns the key of the spare copy of a configuration that was parsed from data.
func (c config) copyKey(data []byte) string {
	if e := c.Encryption; e != nil {
		return fmt.Sprintf("%s%x.json", copyRoot, e.Salt[:8])
	}
	return copyRoot + c.identify(data) + ".json"
}

// openCopy opens a repository with a spare copy that has the id, which may be empty, and that opens one
// of the backups. It returns nil if there is none. If the stored configuration is valid, the copy must
// resemble it. Otherwise the copy may be all that is left of another repository.
func openCopy(ctx context.Context, s store, secret, stored []byte, id string) (found *Repository, _ error) {
	_, invalid := parseConfig(stored)
	for o, err := range s.list(ctx, copyRoot) {
		var data []byte
		if err == nil && !strings.Contains(o.key, temporaryMark) {
			data, err = getSmall(ctx, s, o.key)
		}
		if err = cmp.Or(err, checkFormat(o.key, data)); err != nil && !isDamage(err) {
			return nil, err
		}
		r, err := openWith(s, data, secret)
		if err != nil || r.copyKey != o.key || id != "" && id != r.id || invalid == nil && !resembles(stored, data) {
			continue
		}
		if fits, err := r.opensBackup(ctx); err != nil {
			return nil, err
		} else if fits {
			found = r
		}
	}
	return found, nil
}

// resembles reports whether few bytes differ. The nonces of two repositories differ in about 22.
func resembles(a, b []byte) bool {
	differing := max(len(a), len(b))
	for i := range min(len(a), len(b)) {
		if a[i] == b[i] {
			differing--
		}
	}
	return differing <= 8
}

func (r *Repository) opensBackup(ctx context.Context) (bool, error) {
	for o, err := range r.store.list(ctx, recordRoot) {
		if _, ours := parseKey(o.key); err == nil && !ours {
			continue
		} else if err == nil { // any record will do: an expiry by age may have left only manifests
			_, _, err = r.read(ctx, o.key, maxSuspectRecord)
		}
		if !isDamage(err) {
			return err == nil, err
		}
	}
	return false, nil
}
