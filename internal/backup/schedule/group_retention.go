package schedule

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// expiredSparingGroups is expiredBackups, without the backups that other volumes may need to form a
// whole group. Backups of partial groups displace only each other.
func expiredSparingGroups(v *metadata.View, vol *metapb.Volume, list []backup.Backup, newest backup.Backup, cutoff time.Time) []string {
	p, partial := v.Schedule(vol, backups), func(b backup.Backup) bool { return b.GroupOmitted > 0 }
	expired, spared := expiredBackups(list, newest, p, cutoff), map[string]bool{}
	surplus := expired
	if slices.ContainsFunc(list, partial) {
		surplus = expiredBackups(slices.DeleteFunc(slices.Clone(list), partial), newest, p, cutoff)
	}
	// An outage may have interrupted the last group before it, so an older one may be the last whole.
	outage := partial(newest) || awaitsWholeGroup(v, vol)
	for _, b := range list {
		grouped := b.GroupID != ""
		spared[b.ID] = grouped && v.Group(b.GroupName) != nil || // it may be the last good one of another volume
			!partial(b) && (grouped && outage || !slices.Contains(surplus, b.ID))
	}
	return slices.DeleteFunc(expired, func(id string) bool { return spared[id] })
}

// awaitsWholeGroup reports whether the last backup of any volume in vol's group is of a partial one.
func awaitsWholeGroup(v *metadata.View, vol *metapb.Volume) bool {
	key := groupOf(v, backups, vol)
	return key != groupKey{} && slices.ContainsFunc(groupsIn(v, backups)[key], func(o *metapb.Volume) bool { return len(lastOmitted(v, backups, o)) > 0 })
}
