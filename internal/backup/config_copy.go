package backup

import (
	"cmp"
	"context"
	"fmt"
	"strings"
)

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
