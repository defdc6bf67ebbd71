package schedule

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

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
