package control_test

import (
	"encoding/json"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// A claim is restored from the backup of a deleted one, and only in the namespace that the class
// names.
func TestRestoreAClaimFromABackup(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", s.class(map[string]string{"backupSchedule": "@yearly"}), "1Gi")
	v := s.bound("data")
	if got := s.volume(v).GetVolume().GetPolicy().GetBackupSchedule(); got != "@yearly" {
		t.Errorf("the volume has the schedule %q", got)
	}
	s.pod("writer", []string{"data"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 4096)
	out, err := there.Servers[0].CLI(t.Context(), "backup", "create", v.Name, "--target", there.Backups, "--init", "-o", "json")
	testkit.Check(t, err)
	var backup struct{ ID string }
	testkit.Check(t, json.Unmarshal([]byte(out), &backup))
	s.deletePod("writer")
	s.deleteClaim("data")

	restoring := func(namespace string) string {
		return s.class(map[string]string{"restoreTarget": "default", "restoreBackup": backup.ID, "restoreNamespace": namespace})
	}
	s.claim("foreign", restoring("another"), "1Gi")
	s.claim("restored", restoring(s.name), "2Gi")
	s.says("PersistentVolumeClaim", "foreign", "ProvisioningFailed", "another")
	restored := s.bound("restored")
	s.pod("reader", []string{"restored"}, on("n2"))
	s.attached(restored.Name, "n2")
	c, err := there.Open(t.Context(), restored.Spec.CSI.VolumeHandle, "n2")
	testkit.Check(t, err)
	p := make([]byte, 2*4096)
	_, err = c.ReadAt(p, 0)
	testkit.Check(t, err)
	testkit.Check(t, c.Close())
	if p[0] != 0 || string(p[4096:4099]) != "n1\n" {
		t.Errorf("the restored volume has %q and %q", p[:3], p[4096:4099])
	}
}
