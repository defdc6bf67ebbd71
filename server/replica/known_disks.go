package replica

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/server/vfs"
)

// knownFile, in the server's state directory, records the disk at each path. An empty directory at
// a recorded path is a missing mount, not a new disk.
const knownFile = "disks.json"

const knownLimit = 1 << 20

// knownDisks is the content of knownFile, by path.
type knownDisks map[string]knownDisk

// knownDisk is stored as the disk's id, followed by the change if there is one.
type knownDisk struct {
	Disk   block.DiskID
	Change change
}

// change is an operator's command that overrides Config.Paths.
type change string

const (
	added   change = "added"
	removed change = "removed"
)

func (k knownDisk) MarshalText() ([]byte, error) {
	return bytes.TrimSpace(fmt.Appendf(nil, "%s %s", k.Disk, k.Change)), nil
}

func (k *knownDisk) UnmarshalText(text []byte) error {
	id, word, _ := bytes.Cut(text, []byte(" "))
	if k.Change = change(word); k.Change != "" && k.Change != added && k.Change != removed {
		return fmt.Errorf("%w: only %q or %q can follow a disk id, not %.40q", block.ErrFormat, added, removed, word)
	}
	return k.Disk.UnmarshalText(id)
}

func parseKnown(b []byte) (knownDisks, error) {
	var known knownDisks
	if err := json.Unmarshal([]byte(text.Normalize(b)), &known); err != nil {
		return nil, err
	}
	if known == nil {
		return nil, fmt.Errorf("%w: not a JSON object", block.ErrCorrupt)
	}
	return known, nil
}

// ChangedOnline reports whether a state directory records that a disk was added or removed.
func ChangedOnline(fs vfs.FS, stateDir string) bool {
	known, _ := readKnown(fs, stateDir) // Open reports the error
	return slices.ContainsFunc(slices.Collect(maps.Values(known)), func(k knownDisk) bool { return k.Change != "" })
}

// RecordedPaths returns the paths at which a state directory records a disk that was not removed.
func RecordedPaths(fs vfs.FS, stateDir string) ([]string, error) {
	known, err := readKnown(fs, stateDir)
	maps.DeleteFunc(known, func(_ string, k knownDisk) bool { return k.Change == removed })
	return slices.Sorted(maps.Keys(known)), err
}

func readKnown(fs vfs.FS, stateDir string) (knownDisks, error) {
	known := knownDisks{}
	dir, err := fs.OpenDir(stateDir)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	b, err := vfs.ReadFile(dir, knownFile, knownLimit)
	if errors.Is(err, block.ErrNotFound) {
		return known, nil
	}
	if err == nil {
		known, err = parseKnown(b)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w; this file records which disk belongs at which path: restore it, or remove it after "+
			"checking that every disk is mounted and named by --disk",
			filepath.Join(stateDir, knownFile), err)
	}
	return known, nil
}

// pathsInService applies the recorded changes to Config.Paths.
func (s *Store) pathsInService() (paths []string) {
	for _, path := range s.cfg.Paths {
		if s.known[path].Change == removed {
			s.cfg.Log.Warn("ignoring a path whose disk was removed; `gabion disk add` puts it into service again", "path", path)
			continue
		}
		paths = append(paths, path)
	}
	for _, path := range slices.Sorted(maps.Keys(s.known)) {
		if s.known[path].Change == added && !slices.Contains(paths, path) {
			paths = append(paths, path)
		}
	}
	return paths
}

// forgetObsolete drops the changes that Config.Paths has overtaken: a removed path that it no
// longer names, and an added disk that it names by another path.
func (s *Store) forgetObsolete() error {
	s.knownMu.Lock()
	defer s.knownMu.Unlock()
	now := maps.Clone(s.known)
	s.mu.Lock()
	for path, k := range s.known {
		moved := slices.ContainsFunc(s.slots, func(sl *slot) bool { return sl.path != path && sl.claimed == k.Disk })
		busy := slices.ContainsFunc(s.slots, func(sl *slot) bool { return sl.path == path && (sl.disk != nil || sl.late != nil) })
		if !slices.Contains(s.cfg.Paths, path) && (k.Change == removed || k.Change == added && moved && !busy) {
			delete(now, path)
			s.slots = slices.DeleteFunc(s.slots, func(sl *slot) bool { return sl.path == path })
		}
	}
	s.mu.Unlock()
	return s.writeKnown(now)
}

// remember durably records the paths of the open disks.
func (s *Store) remember() error {
	s.knownMu.Lock()
	defer s.knownMu.Unlock()
	now := maps.Clone(s.known)
	s.mu.Lock()
	for _, sl := range s.slots {
		if !sl.id.IsZero() {
			now[sl.path] = knownDisk{sl.id, now[sl.path].Change}
		}
	}
	s.mu.Unlock()
	return s.writeKnown(now)
}

// record durably changes the entry of one path; knownMu is held.
func (s *Store) record(path string, k knownDisk) error {
	if s.closed {
		return fmt.Errorf("%w: the server is stopping", block.ErrShutdown)
	}
	now := maps.Clone(s.known)
	now[path] = k
	return s.writeKnown(now)
}

// writeKnown durably replaces the file, if it differs; knownMu is held.
func (s *Store) writeKnown(known knownDisks) error {
	if maps.Equal(known, s.known) {
		return nil
	}
	b, err := json.MarshalIndent(known, "", "  ")
	if err != nil {
		return err
	}
	dir, err := s.cfg.FS.OpenDir(s.cfg.StateDir)
	if err != nil {
		return err
	}
	defer dir.Close()
	if len(b) > knownLimit {
		return fmt.Errorf("%w: %s would exceed %d bytes: use shorter paths", block.ErrTooLarge, knownFile, knownLimit)
	}
	if err := vfs.Replace(dir, knownFile, b); err != nil {
		return fmt.Errorf("--data %s: cannot record the disks' paths: %w", s.cfg.StateDir, err)
	}
	s.known = known
	return nil
}
