package schedule

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

const volumesCheckedAtOnce = 4

// examination finds the newest good backup of each volume in one target.
type examination struct {
	target   jobs.Target
	catalog  *backup.Catalog
	previous map[string]*metapb.BackupEvidence // by volume id
	check    bool                              // also look again for the objects of the previous backups
	turn     int                               // see backup.Repository.Check
	clock    func() time.Time
}

// ofAll returns the evidence by volume id. It omits the volumes that have never had a backup in the target.
func (x examination) ofAll(ctx context.Context, v *metadata.View, progress func()) (map[string]*metapb.BackupEvidence, error) {
	var mu sync.Mutex
	all := map[string]*metapb.BackupEvidence{}
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(volumesCheckedAtOnce)
	for _, vol := range v.Volumes(metadata.Position{}, 0) {
		if vol.GetSnapshot() || vol.GetDeletion() != nil {
			continue
		}
		own := slices.DeleteFunc(x.catalog.OfVolume(vol.GetId()), func(b backup.Backup) bool {
			return b.State != backup.Finished && (b.State != backup.Unreadable || !backup.IsOfVolume(b.ID, vol.GetId()))
		})
		var last *metapb.ScheduledJob
		if state := vol.GetSchedules().GetBackup(); state.GetTarget() == x.target.Name {
			last = state.GetLast()
		}
		if len(own) == 0 && last.GetBackupId() == "" {
			continue
		}
		work.Go(func() error {
			e, err := x.ofVolume(ctx, own, last, x.previous[vol.GetId()])
			mu.Lock()
			defer mu.Unlock()
			if progress(); e != nil {
				all[vol.GetId()] = e
			}
			return err
		})
	}
	return all, work.Wait()
}

// ofVolume fails only if the target is unavailable. Any other error may concern this volume alone.
func (x examination) ofVolume(ctx context.Context, oldestFirst []backup.Backup, last *metapb.ScheduledJob, previous *metapb.BackupEvidence) (*metapb.BackupEvidence, error) {
	e := &metapb.BackupEvidence{LastBackupId: last.GetBackupId()}
	for _, b := range slices.Backward(oldestFirst) {
		err := block.ErrCorrupt
		if b.Good() {
			err = x.look(ctx, b.ID, e, previous)
		}
		switch {
		case errors.Is(err, block.ErrCorrupt):
			e.LostBackupId = cmp.Or(e.LostBackupId, b.ID)
			continue
		case errors.Is(err, block.ErrNotFound): // it was deleted after the listing
			continue
		case errors.Is(err, block.ErrUnavailable), ctx.Err() != nil:
			return nil, cmp.Or(err, ctx.Err())
		case err != nil:
			e.Error = message(err)
		}
		e.BackupId, e.TakenAt = b.ID, b.TakenAt.UnixNano()
		break
	}
	if e.BackupId != e.LastBackupId && e.TakenAt <= last.GetStartedAt() {
		e.LostBackupId = cmp.Or(e.LostBackupId, e.LastBackupId)
	}
	if e.BackupId == "" && e.LostBackupId == "" {
		return nil, nil
	}
	return e, nil
}

// look records in e when the target has shown a backup's objects, and the state of the backup's scrub.
func (x examination) look(ctx context.Context, id string, e, previous *metapb.BackupEvidence) error {
	if !x.check && previous.GetBackupId() == id && previous.GetError() == "" {
		e.SeenAt, e.ScrubBeganAt, e.Verified = previous.GetSeenAt(), previous.GetScrubBeganAt(), previous.GetVerified()
		return nil
	}
	began := x.clock()
	scrub, err := x.target.Check(ctx, id, x.turn)
	if err == nil {
		e.SeenAt, e.ScrubBeganAt, e.Verified = began.UnixNano(), scrub.BeganAt.UnixNano(), scrub.Verified
	}
	return err
}
