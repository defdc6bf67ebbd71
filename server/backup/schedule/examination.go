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
	"github.com/gabion-storage/gabion/internal/backup/succession"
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

// inspection finds what would hinder a restore from one target by name or by time.
type inspection struct {
	view     *metadata.View
	target   string
	catalog  *backup.Catalog
	now      time.Time
	previous []*metapb.BackupFinding
}

func (in inspection) findings() (list []*metapb.BackupFinding) {
	// Until a group's job has ended, its backup looks partial.
	unsettled := map[string]bool{}
	for _, members := range groupsIn(in.view, backups) {
		if slices.ContainsFunc(members, func(vol *metapb.Volume) bool { return vol.GetSchedules().GetBackup().GetRunning() != nil }) {
			for _, vol := range members {
				unsettled[vol.GetId()] = true
			}
		}
	}
	for _, f := range in.previous {
		if unsettled[f.GetVolumeId()] {
			list = append(list, f)
		}
	}
	for _, vol := range in.view.Volumes(metadata.Position{}, 0) {
		if p := in.view.Schedule(vol, backups); !vol.GetSnapshot() && metadata.Schedulable(vol) && p.WantsBackups(vol) && !unsettled[vol.GetId()] {
			list = append(list, in.ofVolume(vol, p)...)
		}
	}
	return list
}

// ofVolume inspects a volume whose schedule has the target or, without a schedule, whose backups are there.
func (in inspection) ofVolume(vol *metapb.Volume, p metapb.SchedulePolicy) (list []*metapb.BackupFinding) {
	own := slices.DeleteFunc(in.catalog.OfVolume(vol.GetId()), func(b backup.Backup) bool { return b.State != backup.Finished })
	if p.Schedule != "" && in.target != p.Target || p.Schedule == "" && len(own) == 0 {
		return nil
	}
	add := func(kind metapb.BackupFinding_Kind, id string, takenAt time.Time) {
		list = append(list, &metapb.BackupFinding{VolumeId: vol.GetId(), Kind: kind, Target: in.target, BackupId: id, TakenAt: takenAt.UnixNano()})
	}
	if p.Schedule == "" && slices.ContainsFunc(own, madeBySchedule) {
		add(metapb.BackupFinding_DROPPED_OUT, own[len(own)-1].ID, own[len(own)-1].TakenAt)
	}
	if i := slices.IndexFunc(own, func(b backup.Backup) bool { return inFuture(b.TakenAt, in.now) }); i >= 0 {
		add(metapb.BackupFinding_MISDATED, own[i].ID, own[i].TakenAt)
	}
	switch chosen, refusal := in.restoreByName(vol); {
	case refusal != nil:
		list = append(list, &metapb.BackupFinding{VolumeId: vol.GetId(), Kind: metapb.BackupFinding_REFUSED, Target: in.target, Refusal: refusal.Error()})
	case chosen.ID != "" && chosen.Volume != vol.GetId() && !restoredFrom(vol, chosen.ID):
		add(metapb.BackupFinding_OTHER_VOLUME, chosen.ID, chosen.TakenAt)
	}
	return list
}

// restoreByName returns what the volume's claim would get after the loss of this cluster. That is
// zero if the volume has no claim yet, or the cluster has no backup of it.
func (in inspection) restoreByName(vol *metapb.Volume) (succession.Backup, error) {
	if vol.GetClaim() == nil || vol.GetBinding() == metapb.Volume_AWAITS_CLAIM {
		return succession.Backup{}, nil
	}
	history, cluster := in.catalog.History(vol.GetClaim().Text()), in.view.Cluster().GetClusterId()
	if !slices.ContainsFunc(history, func(b succession.Backup) bool { return b.Cluster == cluster && (b.Finished || b.Incomplete) }) {
		return succession.Backup{}, nil
	}
	return succession.Selection{Target: in.target, Namespace: vol.GetClaim().GetNamespace(), Name: vol.GetClaim().GetName(), Clusters: []string{cluster}}.Choose(history)
}

// restoredFrom reports whether a volume has been filled with a backup.
func restoredFrom(vol *metapb.Volume, id string) bool {
	return vol.GetLoad().BackupID() == id || vol.GetLoad().GetStandby().GetApplied().GetBackup() == id ||
		slices.ContainsFunc(vol.GetRestorations(), func(r *metapb.Restoration) bool { return r.GetBackup() == id })
}
