package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

const maxAllowFile = 1 << 20

// patternsIn reads an allow file, and describes what it ignores. Nothing caches the result, so that
// a change needs no restart. A missing file allows nothing.
func patternsIn(allowFile string) (patterns, problems []string) {
	content, err := text.ReadBytes(allowFile, maxAllowFile)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, []string{err.Error()}
	}
	return parsePatterns(content)
}

var comment = regexp.MustCompile(`(^|\s)#.*`)

func parsePatterns(file []byte) (patterns, problems []string) {
	for i, line := range strings.Split(text.Normalize(file), "\n") {
		if line = strings.TrimSpace(comment.ReplaceAllString(line, "")); line == "" {
			continue
		}
		if problem := checkPattern(line); problem != "" {
			problems = append(problems, fmt.Sprintf("line %d, %.60q, %s", i+1, line, problem))
		} else {
			patterns = append(patterns, strings.ReplaceAll(line, "[!", "[^")) // as in a shell
		}
	}
	return patterns, problems
}

// checkPattern returns why a line cannot mean what its author intended, or "".
func checkPattern(line string) string {
	_, malformed := path.Match(line, "") // unlike filepath.Match, it checks the whole pattern
	switch {
	case strings.ContainsAny(line, `"'`):
		return "has quotes"
	case !filepath.IsAbs(line):
		return "is not an absolute path"
	case strings.ContainsAny(line, "{}") || strings.Contains(line, "[:"):
		return "has braces or a named class, but only *, ? and [...] work"
	case secondName.MatchString(line):
		return "is a list, but each name needs its own line"
	case malformed != nil:
		return "is a malformed pattern"
	}
	return ""
}

var secondName = regexp.MustCompile(`[\s,;]/|[,;]$`)

// allowedBy returns the existing names that match a pattern of an allow file.
func allowedBy(allowFile string) (names []string) {
	patterns, _ := patternsIn(allowFile)
	for _, pattern := range patterns {
		matches, _ := filepath.Glob(pattern) // it is well-formed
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
