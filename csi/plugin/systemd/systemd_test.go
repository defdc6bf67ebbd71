package systemd

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// make hosts asks the real systemd.
func TestStoppingWithoutAManager(t *testing.T) {
	for name, c := range map[string]struct {
		comm             string
		deadSocket       bool
		stopping, failed bool
	}{
		"another init":             {comm: "init\n"},
		"after the last unit":      {comm: "systemd-shutdow\n", stopping: true},
		"the manager has no reply": {comm: "systemd\n", deadSocket: true, failed: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			testkit.Check(t, os.WriteFile(filepath.Join(dir, "comm"), []byte(c.comm), 0o600))
			if c.deadSocket {
				testkit.Check(t, os.MkdirAll(filepath.Join(dir, "root", systemState.socket), 0o700))
			}
			t.Chdir(dir) // a socket's path must be short
			if stopping, err := Init(".").Stopping(t.Context()); stopping != c.stopping || (err != nil) != c.failed {
				t.Errorf("stopping: %t, %v", stopping, err)
			}
		})
	}
}
