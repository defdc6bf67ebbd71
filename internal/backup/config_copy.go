package backup

import (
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

// renewCopy writes the spare copy again, so that a rule which expires old objects never removes both.
func (r *Repository) renewCopy(ctx context.Context) error {
	c, err := parseConfig(r.config)
	if err != nil {
		return err
	}
	return r.store.put(ctx, c.copyKey(r.config), r.config)
}

// openCopy opens a repository with a spare copy that has the id, which may be empty, and that opens one
// of the backups. It returns nil if there is none. If the stored configuration is valid, the copy must
// resemble it. Otherwise the copy may be all that is left of another repository.
func openCopy(ctx context.Context, s store, secret, valid []byte, id string) (found *Repository, _ error) {
	for o, err := range s.list(ctx, copyRoot) {
		var data []byte
		var c config
		if err == nil && !strings.Contains(o.key, temporaryMark) {
			data, err = getSmall(ctx, s, o.key)
		}
		if err == nil {
			c, err = parseConfig(data)
		}
		if err != nil && !isDamage(err) { // also a newer format
			return nil, err
		}
		if err != nil || c.copyKey(data) != o.key || valid != nil && !resembles(valid, data) {
			continue
		}
		if r, err := openWith(s, data, secret); err == nil && (id == "" || id == r.id) {
			if fits, err := r.opensBackup(ctx); err != nil {
				return nil, err
			} else if fits {
				found = r
			}
		}
	}
	return found, nil
}

// resembles reports whether few bytes differ. The nonces of two repositories differ in about 22.
func resembles(a, b []byte) bool {
	differing := 0
	for i := range min(len(a), len(b)) {
		if a[i] != b[i] {
			differing++
		}
	}
	return len(a) == len(b) && differing <= 8
}

func (r *Repository) opensBackup(ctx context.Context) (bool, error) {
	for o, err := range r.store.list(ctx, recordRoot) {
		if n, _ := parseKey(o.key); err == nil && n.record != startRecord {
			continue
		} else if err == nil {
			_, err = r.readRecord(ctx, n.id, startRecord)
		}
		if !isDamage(err) {
			return err == nil, err
		}
	}
	return false, nil
}
