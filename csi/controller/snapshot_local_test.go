package controller

import (
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestRepeatedDeletionPrunes(t *testing.T) {
	service := newCluster()
	c := New(service)
	id := backupRequest(t, c).GetSourceVolumeId()
	local := testkit.Must(c.takeSnapshot(t.Context(), localName("vault", "s"), id, ""))
	delete(service.volumes, id) // by a controller that was then killed
	c.targets = slowTarget{records: []backup.Backup{{State: backup.Finished, Snapshot: backup.Snapshot{SnapshotID: local.Id}}}}
	if _, err := c.DeleteVolume(t.Context(), &csispec.DeleteVolumeRequest{VolumeId: id}); err != nil || len(service.volumes) > 0 {
		t.Errorf("got %v and %d volumes", err, len(service.volumes))
	}
}
