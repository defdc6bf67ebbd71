package node

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestForgetRemovesWhatACrashLeft(t *testing.T) {
	dir := t.TempDir()
	s := &Service{cfg: Config{StateDir: dir, Log: slog.New(slog.DiscardHandler)}}
	id, other := block.VolumeID{UUID: block.NewUUID()}, block.VolumeID{UUID: block.NewUUID()}
	for _, name := range []string{"." + id.String() + ".json.123", id.String() + ".json.new"} {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	s.saveOptions(id, "/staging", nil)
	s.saveOptions(other, "/staging", nil)
	s.forget(id)
	left, err := os.ReadDir(dir)
	if _, kept := s.loadOptions(other, "/staging"); err != nil || len(left) != 1 || !kept {
		t.Errorf("left %v, want only the other volume's file; error: %v", left, err)
	}
}
