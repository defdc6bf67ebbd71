package storagenode

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestInvalidBackupTargetsStopOnlyTheFirstStart(t *testing.T) {
	dir := t.TempDir()
	s := &environment{Config: Config{Data: dir, BackupTargets: filepath.Join(dir, "targets.yaml")}}
	write := func(text string) {
		testkit.Check(t, os.WriteFile(s.BackupTargets, []byte(text), 0o600))
	}
	write("targets:\n  default:\n    uri: /mnt/backups\n")
	if err := s.completeBackupTargets(); err == nil || !strings.Contains(err.Error(), "line 3") {
		t.Errorf("at the first start: %v", err)
	}
	testkit.Check(t, os.Mkdir(s.raftDir(), 0o700))
	if err, list := s.completeBackupTargets(), s.backupConditions(); err != nil || len(list) != 1 || !strings.Contains(list[0].GetProblem(), "line 3") {
		t.Errorf("at a restart: %v, with the conditions %v", err, list)
	}
	write("targets:\n  default:\n    url: /mnt/backups\n")
	if list := s.backupConditions(); list != nil {
		t.Errorf("after the correction: %v", list)
	}
}
