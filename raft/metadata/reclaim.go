package metadata

import "github.com/gabion-storage/gabion/server/block"

// Reclaimable reports whether the cluster may give a volume up when it needs its space or its disk.
// That is a deleted volume, an unused scheduled snapshot of one, or an unused snapshot that only
// speeds up the next backup. A quorum recovery puts such records in doubt.
func (v *View) Reclaimable(id block.VolumeID) bool {
	vol, ok := v.volumes.Get(id)
	switch {
	case !ok || vol.closed():
		return false
	case !vol.Snapshot:
		return vol.Deletion.GetPurgeAt() != 0
	case vol.pending() || len(vol.attachments)+len(vol.Cuts) > 0:
		return false
	}
	return vol.madeBySchedule() && v.sourceVolume(vol).GetDeletion().GetPurgeAt() != 0 || v.speedsUpBackup(vol)
}

// speedsUpBackup reports whether a snapshot's backup is stored, so that it serves only to find the
// changes for the next one.
func (v *View) speedsUpBackup(s *volume) bool {
	running := v.sourceVolume(s).GetSchedules().Of(backupSchedule).GetRunning()
	return s.Released || s.Schedules.GetMadeBy() == backupSchedule && s.Id != running.GetSnapshotId()
}
