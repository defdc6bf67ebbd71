package schedule

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
