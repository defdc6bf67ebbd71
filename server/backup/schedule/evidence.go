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

// examination is one survey. It finds the newest good backup of each volume in the target.
type examination struct {
	*watch
	view   *metadata.View
	target jobs.Target
	list   bool // refresh the catalog
	check  bool // also look again for the objects of the backups that the last survey found
}

// survey returns the evidence and the findings. A target that awaits its first backup has none.
func (x *examination) survey(ctx context.Context) (*metapb.TargetSurvey, error) {
	s := new(metapb.TargetSurvey)
	return s, jobs.Watch(ctx, x.name, func(ctx context.Context, progress func()) (err error) {
		if x.target, err = x.Open(ctx, x.name, jobs.Read); errors.Is(err, block.ErrNotFound) && x.defined.URL != "" {
			x.listedAt = time.Time{}
			return nil
		}
		if err == nil && x.list {
			x.listedAt, err = x.Clock(), x.catalog.Refresh(ctx, x.target.Repository, progress)
		}
		if err == nil {
			s.Findings = inspection{x.view, x.name, &x.catalog, x.Clock(), x.last.GetFindings()}.findings()
			s.Volumes, err = x.ofAll(ctx, progress)
		}
		if err == nil && len(s.Volumes) > 0 && x.view.Repository(x.name) == "" && x.view.Level() >= metadata.RepositoryLevel {
			// An earlier release, or a client, has made those backups.
			_, err = x.Record(ctx, &metapb.RecordRepositoryRequest{Target: x.name, RepositoryId: x.target.ID()})
		}
		return err
	})
}

// ofAll returns the evidence by volume id. It omits the volumes that have never had a backup in the target.
func (x *examination) ofAll(ctx context.Context, progress func()) (map[string]*metapb.BackupEvidence, error) {
	var mu sync.Mutex
	all := map[string]*metapb.BackupEvidence{}
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(volumesCheckedAtOnce)
	for _, vol := range x.view.Volumes(metadata.Position{}, 0) {
		if vol.GetSnapshot() || vol.GetDeletion() != nil {
			continue
		}
		listed := x.catalog.OfVolume(vol.GetId())
		work.Go(func() error {
			e, err := x.confirmed(ctx, vol, listed)
			mu.Lock()
			defer mu.Unlock()
			if progress(); e.GetBackupId() != "" || e.GetLostBackupId() != "" {
				all[vol.GetId()] = e
			}
			return err
		})
	}
	return all, work.Wait()
}

// confirmed believes that a backup is gone or unusable only after a new listing. Since the catalog's listing, a
// job may have stored a backup and deleted its predecessor.
func (x *examination) confirmed(ctx context.Context, vol *metapb.Volume, listed []backup.Backup) (*metapb.BackupEvidence, error) {
	previous := x.last.GetVolumes()[vol.GetId()]
	e, err := x.ofVolume(ctx, vol, listed, previous)
	if err == nil && (e.Error != "" || e.BackupId == "" && previous != nil || e.LostBackupId != "" && e.LostBackupId == e.LastBackupId) {
		if listed, err = x.target.List(ctx, vol.GetId()); err == nil {
			e, err = x.ofVolume(ctx, vol, listed, previous)
		}
	}
	if err == nil && e.LostBackupId != "" && previous.GetLostBackupId() == "" {
		x.outdated.Store(true) // the catalog may still have it as a good one
	}
	return e, err
}

// ofVolume fails only if the target is unavailable. Any other error may concern this volume alone.
func (x *examination) ofVolume(ctx context.Context, vol *metapb.Volume, oldestFirst []backup.Backup, previous *metapb.BackupEvidence) (*metapb.BackupEvidence, error) {
	var last *metapb.ScheduledJob
	if state := vol.GetSchedules().GetBackup(); state.GetTarget() == x.name {
		last = state.GetLast()
	}
	e, lost := &metapb.BackupEvidence{LastBackupId: last.GetBackupId()}, backup.Backup{}
	hasLast := slices.ContainsFunc(oldestFirst, func(b backup.Backup) bool { return b.ID == e.LastBackupId && b.Good() })
	for _, b := range slices.Backward(oldestFirst) {
		err := block.ErrNotFound
		if b.Good() {
			err = x.look(ctx, b.ID, e, previous)
		} else if b.State == backup.Finished || b.State == backup.Unreadable && backup.IsOfVolume(b.ID, vol.GetId()) {
			err = block.ErrCorrupt
		}
		switch {
		case errors.Is(err, block.ErrCorrupt) && lost.ID == "":
			lost = b
			continue
		case errors.Is(err, block.ErrCorrupt), errors.Is(err, block.ErrNotFound):
			hasLast = hasLast && b.ID != e.LastBackupId
			continue
		case errors.Is(err, block.ErrUnavailable), ctx.Err() != nil:
			return nil, cmp.Or(err, ctx.Err())
		case err != nil:
			e.Error = message(err)
		}
		if e.BackupId, e.TakenAt = b.ID, b.TakenAt.UnixNano(); b.TakenAt.Equal(lost.TakenAt) { // its job has stored the snapshot again
			lost = backup.Backup{}
		}
		break
	}
	if e.LostBackupId = lost.ID; !hasLast && e.TakenAt <= last.GetStartedAt() {
		e.LostBackupId = cmp.Or(lost.ID, e.LastBackupId)
	}
	return e, nil
}

// look records in e when the target has shown a backup's objects, and the state of the backup's scrub.
func (x *examination) look(ctx context.Context, id string, e, previous *metapb.BackupEvidence) error {
	verified := x.verdicts.CompareAndDelete(id, false)
	if damaged, _ := x.verdicts.Load(id); damaged == true {
		return block.ErrCorrupt
	}
	if !x.check && !verified && previous.GetBackupId() == id && previous.GetError() == "" {
		e.SeenAt, e.ScrubBeganAt, e.Verified = previous.GetSeenAt(), previous.GetScrubBeganAt(), previous.GetVerified()
		return nil
	}
	began := x.Clock()
	scrub, err := x.target.Check(ctx, id, x.turn)
	if err == nil {
		e.SeenAt, e.ScrubBeganAt, e.Verified = began.UnixNano(), scrub.BeganAt.UnixNano(), scrub.Verified
	} else if errors.Is(err, block.ErrCorrupt) {
		x.verdicts.Store(id, true)
	}
	return err
}
