package metadata

import "github.com/gabion-storage/gabion/raft/metapb"

// BackupConsumer is the name under which scheduled backups attach their snapshots.
const BackupConsumer = "gabion-backup-schedule"

// isRoutine reports whether an event is an expected step of a flush, a scheduled backup or a
// standby. Such events are emitted because nodes act on them, but the history omits them.
func (d *draft) isRoutine(e *metapb.Event) bool {
	if d.routine || e.Type == FlushRequested {
		return true
	}
	v := d.lookupText(e.VolumeId)
	if d.isRoundEvent(v, e.Type) {
		return true
	}
	ofBackup := v.GetSchedules().GetMadeBy() == backupSchedule
	switch e.Type {
	case VolumeReady:
		return ofBackup
	case Attached, DetachRequested, Detached:
		return ofBackup && e.Node == BackupConsumer
	case PrimaryGranted, PrimaryOpened: // a detached volume opens only to take the snapshot
		return ofBackup || len(v.attachments) == 0 && len(v.GetPendingClones()) == 1 && v.PendingClones[0] == v.Schedules.GetBackup().GetRunning().GetSnapshotId()
	}
	return false
}
