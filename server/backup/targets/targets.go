// Package targets reads the files of a server's backup targets and policies. Policies and restores
// refer to a target by name, so its address, credentials and key never enter the replicated state.
package targets

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// defaultMinAge is the MinAge of a target that sets none.
const defaultMinAge = 7 * 24 * time.Hour

const maxFileSize = 256 << 10

// Target is a place for backups.
type Target struct {
	backup.Target
	// MinAge is the age below which retention deletes no backup, whatever a volume's policy says.
	MinAge time.Duration
	// ScrubInterval is the time in which all of each volume's newest backup is read. 0: never.
	ScrubInterval time.Duration
}

// Set holds targets by name.
type Set map[string]Target

// Read parses a targets file. It does not open the targets, or the files that they name.
func Read(path string) (Set, error) {
	content, err := text.ReadRegularFile(path, maxFileSize)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the backup targets: %w", block.ErrInvalid, err)
	}
	set, err := parse([]byte(content), filepath.Dir(path))
	if err != nil {
		return nil, fmt.Errorf("%w: backup targets in %s: %s", block.ErrInvalid, path, strings.Replace(err.Error(), block.ErrInvalid.Error()+": ", "", 1))
	}
	return set, nil
}

// Get returns the target of a name, or ErrNotFound.
func (s Set) Get(name string) (Target, error) {
	t, ok := s[name]
	switch {
	case ok:
		return t, nil
	case len(s) == 0:
		return t, fmt.Errorf("%w: there is no backup target %q: define it in a file, and start all servers with --backup-targets FILE", block.ErrNotFound, name)
	}
	return t, fmt.Errorf("%w: there is no backup target %q: add it to the servers' --backup-targets file, which has only %.200s",
		block.ErrNotFound, name, strings.Join(slices.Sorted(maps.Keys(s)), ", "))
}
