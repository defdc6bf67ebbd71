package schedule

import (
	"context"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// listForRetention returns the volume's backups. If it has tiers, it adds those of the rest of its
// group, so that all members choose the same backup of a period.
func (a *attempt) listForRetention(ctx context.Context, target jobs.Target) ([]backup.Backup, error) {
	list, err := target.List(ctx, a.vol.GetId())
	v := a.View()
	p, key := v.Schedule(a.vol, backups), groupOf(v, backups, a.vol)
	if err != nil || key == (groupKey{}) || p.Daily+p.Weekly+p.Monthly == 0 {
		return list, err
	}
	for _, other := range groupsIn(v, backups)[key] {
		if other.GetId() == a.vol.GetId() {
			continue
		}
		more, err := target.List(ctx, other.GetId())
		if err != nil {
			return nil, err
		}
		list = append(list, more...)
		a.progress()
	}
	return list, nil
}

// expiredSparingGroups is expiredBackups, without the backups that other volumes may need to form a
// whole group. Backups of partial groups displace only each other.
func expiredSparingGroups(v *metadata.View, vol *metapb.Volume, list []backup.Backup, newest backup.Backup, age ageLimit) []string {
	p, partial := v.Schedule(vol, backups), func(b backup.Backup) bool { return b.GroupOmitted > 0 }
	expired, spared := expiredBackups(list, newest, p, age), map[string]bool{}
	if len(expired) == 0 {
		return nil
	}
	surplus := expired
	if slices.ContainsFunc(list, partial) {
		surplus = expiredBackups(slices.DeleteFunc(slices.Clone(list), partial), newest, p, age)
	}
	// An outage may have interrupted the last group before it, so an older one may be the last whole.
	outage := partial(newest) || awaitsWholeGroup(v, vol)
	reclaimed := sync.OnceValue(func() map[string]bool { return reclaimedGroups(v) })
	for _, b := range list {
		spared[b.ID] = inLastGroup(v, b, reclaimed) || !partial(b) && (b.GroupID != "" && outage || !slices.Contains(surplus, b.ID))
	}
	return slices.DeleteFunc(expired, func(id string) bool { return spared[id] })
}

// inLastGroup reports whether a backup's group may have the last good backup of another volume.
func inLastGroup(v *metadata.View, b backup.Backup, reclaimed func() map[string]bool) bool {
	return v.Group(b.GroupName) != nil || b.GroupID != "" && reclaimed()[b.GroupID]
}

// reclaimedGroups returns the ids of the groups that have the last backup of a volume, but no longer
// their snapshots. It scans every volume.
func reclaimedGroups(v *metadata.View) map[string]bool {
	ids := map[string]bool{}
	for _, vol := range v.Volumes(metadata.Position{}, 0) {
		ids[vol.GetSchedules().GetBackup().GetLast().GetGroupId()] = true
	}
	return ids
}

// awaitsWholeGroup reports whether the last backup of any volume in vol's group is of a partial one.
func awaitsWholeGroup(v *metadata.View, vol *metapb.Volume) bool {
	key := groupOf(v, backups, vol)
	return key != groupKey{} && slices.ContainsFunc(groupsIn(v, backups)[key], func(o *metapb.Volume) bool { return len(lastOmitted(v, backups, o)) > 0 })
}
