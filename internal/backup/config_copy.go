package backup

import (
	"bytes"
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

// openCopy opens a repository with a spare copy, in place of the stored configuration. It returns nil
// unless a copy has the id, which may be empty, and opens one of the backups. A configuration that
// equals a copy is intact, and belongs to another repository.
func openCopy(ctx context.Context, s store, secret, stored []byte, id string) (found *Repository, _ error) {
	for o, err := range s.list(ctx, copyRoot) {
		if err != nil {
			return nil, err
		}
		if strings.Contains(o.key, temporaryMark) {
			continue
		}
		data, err := getSmall(ctx, s, o.key)
		if err != nil && !isDamage(err) {
			return nil, err
		}
		if c, err := parseConfig(data); err != nil || c.copyKey(data) != o.key {
			continue
		}
		if bytes.Equal(data, stored) {
			return nil, nil
		}
		if r, err := openWith(s, data, secret); err == nil && (id == "" || id == r.id) && r.opensBackup(ctx) {
			found = r
		}
	}
	return found, nil
}

func (r *Repository) opensBackup(ctx context.Context) bool {
	for o, err := range r.store.list(ctx, recordRoot) {
		if n, _ := parseKey(o.key); err == nil && n.record == startRecord {
			if _, err := r.readRecord(ctx, n.id, startRecord); err == nil {
				return true
			}
		}
	}
	return false
}
