package rawdisk

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/server/block"
)

// patternsIn reads an allow file. Nothing caches the result, so that a change needs no restart.
func patternsIn(allowFile string) []string {
	b, _ := os.ReadFile(allowFile) // an unreadable file allows nothing
	return parsePatterns(b)
}

var trailingComment = regexp.MustCompile(`\s#.*`)

func parsePatterns(file []byte) (list []string) {
	for line := range strings.Lines(text.Normalize(file)) {
		if line = strings.TrimSpace(trailingComment.ReplaceAllString(line, "")); filepath.IsAbs(line) {
			list = append(list, line)
		}
	}
	return list
}

// allowedBy returns the existing names that match a pattern of an allow file.
func allowedBy(allowFile string) (names []string) {
	for _, pattern := range patternsIn(allowFile) {
		matches, _ := filepath.Glob(pattern) // a malformed one matches nothing
		names = append(names, matches...)
	}
	return names
}

// AdoptAllowed records and mounts the Gabion file systems on the devices of an allow file, because
// a new server may have lost its record of them. It formats nothing. Prepare must follow; that
// handles the listed devices, and reports failed mounts and missing privileges.
func (h *Host) AdoptAllowed(ctx context.Context, allowFile string, listed []string) error {
	if !h.ServerIsNew() || !Privileged() {
		return nil
	}
	names := allowedBy(allowFile)
	var devices []device
	for _, name := range names {
		d, err := h.lookUp(name)
		if err == nil && d.checkShape() == nil && !slices.ContainsFunc(listed, func(l string) bool { return h.means(l, d) }) {
			devices = append(devices, d)
		}
	}
	found, err := h.search(ctx, devices)
	if err != nil || len(found) == 0 {
		return err
	}
	if err := os.MkdirAll(h.data, 0o700); err != nil {
		return fmt.Errorf("%w: --data %s: %w", block.ErrIO, h.data, err)
	}
	return h.locked(ctx, func(r *record) error {
		p := h.newPass(r, names)
		for _, s := range found {
			if s.label != labelReady || r.byUUID(s.uuid) != nil {
				continue
			}
			if f, _ := p.adopt(ctx, s.device, s.uuid); f != nil { // nil: another server uses it
				f.Adopted = true
			}
		}
		return h.save(r)
	})
}

// Adopted reports whether AdoptAllowed has found a disk. The server uses it like a listed one.
func (h *Host) Adopted(d Disk) bool {
	r, err := h.load()
	return err == nil && slices.ContainsFunc(r.FileSystems, func(f *fileSystem) bool { return f.Adopted && f.key() == d.UUID })
}
