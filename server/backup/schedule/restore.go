package schedule

import (
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// retry is the history of a failed restore. It is not replicated, so a new leader tries at once.
type retry struct {
	attempts  uint32
	failedAt  time.Time
	overwrite string // as in job
}

// dueRestores returns the restores that the cluster must begin or resume, and forgets the failures
// of all that no longer exist.
func (r *runner) dueRestores(v *metadata.View, now time.Time) (due []dueJob) {
	retries := map[string]retry{}
	for vol := range v.Loading() {
		if load := vol.GetLoad(); load.GetBackup() == "" || load.GetSuspended() || load.GetPermanent() || vol.GetRecovery() != nil {
			continue
		}
		since := time.Unix(0, vol.GetCreatedAt())
		earlier, failed := r.retries[vol.GetId()]
		if failed = failed && earlier.overwrite == vol.GetOverwrite().GetSnapshotId(); failed {
			retries[vol.GetId()], since = earlier, earlier.failedAt.Add(pause(earlier.attempts))
		}
		if (!failed || !now.Before(since)) && r.jobs[jobKey{restores, vol.GetId()}] == nil {
			due = append(due, dueJob{vol, since.UnixNano()})
		}
	}
	r.retries = retries
	return due
}

// restore fills a volume from the backup that its load names, or records in the load why it cannot.
func (c *Config) restore(ctx context.Context, vol *metapb.Volume) error {
	log := c.Log.With("volume_id", vol.GetId(), "target", vol.GetLoad().GetTarget(), "backup_id", vol.GetLoad().GetBackup())
	opened := false
	err := jobs.Watch(ctx, vol.GetLoad().GetTarget(), func(ctx context.Context, progress func()) error {
		target, err := c.Open(ctx, vol.GetLoad().GetTarget(), jobs.Read)
		if opened = err == nil; !opened {
			return err
		}
		return c.Transfers.Apply(ctx, target, vol, "", progress)
	})
	if err == nil {
		log.Info("a restore finished")
	}
	if err == nil || ctx.Err() != nil {
		return err
	}
	log.Warn("a restore failed", "err", err)
	// The cause loses its sentinel, so that it is not permanent: an operator can repair the target.
	if text := message(err); (!opened || errors.Is(err, jobs.ErrStalled)) && text != vol.GetLoad().GetFailure() {
		if err := c.Transfers.Fail(ctx, vol, errors.New(text)); err != nil {
			log.Warn("cannot record that a restore failed", "err", err)
		}
	}
	return err
}
