package node

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// stagedOptions holds the options that a volume was staged with, in <StateDir>/<volume id>.json. It
// is written before the mount and removed after the detach, and serves only to compare a repeated
// stage. It has no secrets, because options that could hold one are rejected.
type stagedOptions struct {
	Staging string   `json:"staging"`
	Options []string `json:"options"`
}

func (s *Service) optionsPath(id block.VolumeID) string {
	return filepath.Join(s.cfg.StateDir, id.String()+".json")
}

func (s *Service) saveOptions(id block.VolumeID, staging string, options []string) {
	if options == nil {
		options = []string{}
	}
	b, err := json.Marshal(stagedOptions{Staging: staging, Options: options})
	if err == nil {
		err = os.MkdirAll(s.cfg.StateDir, 0o700)
	}
	if err == nil {
		err = atomicfile.Write(s.optionsPath(id), b)
	}
	if err != nil {
		s.cfg.Log.Warn("cannot save the mount options; staging again with different options will not be rejected", "volume_id", id, "err", err)
		s.forget(id) // a missing file is safer than a stale one
	}
}

// loadOptions returns the options that a volume was staged with at a path, if that is known.
func (s *Service) loadOptions(id block.VolumeID, staging string) ([]string, bool) {
	var m stagedOptions
	b, err := os.ReadFile(s.optionsPath(id))
	if err != nil || json.Unmarshal(b, &m) != nil || m.Staging != staging || m.Options == nil {
		return nil, false
	}
	return slices.Clone(m.Options), true
}

func (s *Service) forget(id block.VolumeID) {
	name := filepath.Base(s.optionsPath(id))
	temporary, _ := fs.Glob(os.DirFS(s.cfg.StateDir), "*"+name+".*") // left by a crash
	for _, file := range append(temporary, name) {
		if err := os.Remove(filepath.Join(s.cfg.StateDir, file)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.cfg.Log.Warn("cannot remove the saved mount options", "volume_id", id, "err", err)
		}
	}
}
