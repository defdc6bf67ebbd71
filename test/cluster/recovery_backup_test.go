package cluster_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The regular backup runs after a disaster whose only survivor had been down for a while.
func TestLaggingServerDoesNotReplaceANewerMetadataBackup(t *testing.T) {
	t.Parallel()
	e := newEpochStory(t, rig.Spec{})
	older := filepath.Join(t.TempDir(), "older")
	saveMetadata(t, e.n3, older)
	e.n3.Kill()
	cli(t, e.n1, "volume", "create", "later", "--size", "1MiB", "--replicas", "1")
	saveMetadata(t, e.n1, e.backup)
	newer := testkit.Must(os.ReadFile(e.backup))
	e.n1.Kill()
	e.n2.Kill()

	testkit.Check(t, e.n3.Launch())
	testkit.Eventually(t, time.Minute, "the survivor replaces a file that is not newer", func() bool {
		_, err := e.n3.CLI(t.Context(), "metadata", "backup", older)
		return err == nil
	})
	if _, err := e.n3.CLI(t.Context(), "metadata", "backup", e.backup); err == nil || !strings.Contains(err.Error(), "is newer than") {
		t.Errorf("over a newer backup: %v", err)
	}
	if !bytes.Equal(testkit.Must(os.ReadFile(e.backup)), newer) {
		t.Error("the newer backup was replaced")
	}
}
