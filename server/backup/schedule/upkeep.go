package schedule

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// scrubAttempts is how often in a scrub interval the leader tries a late scrub that keeps failing.
const scrubAttempts = 30

// replacement is the last of a volume's backups that were lost in a row.
type replacement struct {
	lost   string
	inARow uint32
	at     time.Time
}

// replaceLost requests one backup for each lost one, of the volumes whose schedule has this target. It pauses
// if the replacements are lost too, as after failed jobs.
func (w *watch) replaceLost(ctx context.Context, volumes map[string]*metapb.BackupEvidence) {
	maps.DeleteFunc(w.replaced, func(volume string, _ replacement) bool { return volumes[volume].GetLostBackupId() == "" })
	for volume, e := range volumes {
		r, lost := w.replaced[volume], e.GetLostBackupId()
		scheduled := jobs.VolumeOf(w.View(), volume).GetSchedules().GetBackup().GetTarget() == w.name
		if lost == r.lost || !scheduled || !w.passed(pause(r.inARow), r.at) || w.View().Level() < metadata.RepositoryLevel {
			continue
		}
		step := &metapb.ScheduleCommand_Replace_{Replace: &metapb.ScheduleCommand_Replace{LastBackupId: e.GetLastBackupId(), LostBackupId: lost}}
		// The command has no effect if a job has ended since the survey began. The next survey repeats it.
		if vol, err := w.Commit(ctx, &metapb.ScheduleCommand{VolumeId: volume, Kind: backups, Step: step}); err == nil && vol.GetSchedules().GetBackup().GetLostBackupId() != "" {
			w.replaced[volume] = replacement{lost, r.inARow + 1, w.Clock()}
		}
	}
}

// startUpkeep expires the backups of purged volumes, and finishes late scrubs. It deletes nothing by
// an outdated catalog, in which a lost backup may still pass for a good one.
func (w *watch) startUpkeep(ctx context.Context, target jobs.Target) {
	if w.outdated.Load() || !w.upkeep.TryLock() {
		return
	}
	catalog := w.catalog.Clone()
	w.running.Go(func() {
		defer w.upkeep.Unlock()
		deleted, err := w.expirePurged(ctx, target, catalog)
		if deleted > 0 {
			w.outdated.Store(true)
		}
		if err != nil && ctx.Err() == nil {
			w.Log.Warn("cannot delete the backups of a purged volume; will retry", "target", w.name, "err", err)
		}
		volumes := w.report().GetVolumes()
		maps.DeleteFunc(w.scrubbedAt, func(volume string, _ int64) bool { return volumes[volume] == nil })
		for volume := range volumes {
			w.scrubIfLate(ctx, target, volume)
		}
	})
}

// scrubIfLate needs evidence from after its last attempt, so that it never repeats a finished scrub.
func (w *watch) scrubIfLate(ctx context.Context, target jobs.Target, volume string) {
	e, interval := w.report().GetVolumes()[volume], target.ScrubInterval
	if interval == 0 || e.GetSeenAt() <= w.scrubbedAt[volume]+int64(interval/scrubAttempts) || !w.passed(interval, time.Unix(0, e.GetScrubBeganAt())) {
		return
	}
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Verify_{Verify: &metapb.BackupJob_Verify{BackupId: e.GetBackupId(), FinishScrub: true}}}
	err := jobs.Watch(ctx, w.name, func(ctx context.Context, progress func()) error {
		return w.Servers.Dispatch(ctx, target, job, onUpdate(progress))
	})
	if w.scrubbedAt[volume] = w.Clock().UnixNano(); err != nil && ctx.Err() == nil {
		w.Log.Warn("the scrub of a backup failed", "volume_id", volume, "target", w.name, "backup_id", e.GetBackupId(), "err", err)
	}
}

// markDeleted records in a target which of the cluster's volumes are deleted, so that a restore of the
// whole cluster leaves them out. It needs a catalog that has just been refreshed.
func (w *watch) markDeleted(ctx context.Context, target jobs.Target) {
	v, deleted, steps := w.View(), map[string]time.Time{}, 0
	for vol := range v.Deleted() {
		deleted[vol.GetId()] = time.Unix(0, vol.GetDeletion().GetDeletedAt())
	}
	for _, volume := range w.catalog.Volumes() {
		at := deleted[volume]
		id, _ := metapb.ParseVolumeID("volume id", volume)
		if _, purged := v.Tombstone(id); purged {
			at = w.Clock() // the tombstone has no date
		} else if at.IsZero() && v.Volume(id) == nil { // it may be another cluster's, or await a quorum recovery
			continue
		}
		own := slices.DeleteFunc(w.catalog.OfVolume(volume), func(b backup.Backup) bool { return b.State != backup.Finished })
		if len(own) == 0 || own[len(own)-1].DeletedAt.IsZero() == at.IsZero() {
			continue
		}
		err := target.SetDeletedAt(ctx, own[len(own)-1].ID, at)
		if err != nil && ctx.Err() == nil {
			w.Log.Warn("cannot record in a target whether a volume is deleted; will retry", "volume_id", volume, "target", w.name, "err", err)
		}
		if steps++; err != nil || steps == stepsPerRound { // the next listing continues
			return
		}
	}
}
