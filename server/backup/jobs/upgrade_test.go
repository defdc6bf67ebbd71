package jobs

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRepositoryKeepsItsFormatUntilAnUpgrade(t *testing.T) {
	dir := t.TempDir()
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "gabion-backup.json"), []byte(`{"format":1}`), 0o600))
	open := func() Target { return openIn(t, dir) }
	formatOfNext := func(snapshotID string) int {
		about := backup.Snapshot{ClusterID: "c", VolumeID: "v", SnapshotID: snapshotID, Size: 4096, BlockSize: 4096}
		return testkit.Must(open().Create(t.Context(), about, ones{}, backup.CreateOptions{Full: true})).Format
	}
	before := formatOfNext("s1")
	upgrade := &metapb.BackupJob{Kind: &metapb.BackupJob_Upgrade_{Upgrade: &metapb.BackupJob_Upgrade{}}}
	testkit.Check(t, quietServer().execute(t.Context(), open(), upgrade, discard))
	if after := formatOfNext("s2"); before != 1 || after != 2 {
		t.Errorf("a backup has format %d before the upgrade, and %d after it", before, after)
	}
}
