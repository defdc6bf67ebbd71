package metadata

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// OrphansKept is how long scheduled snapshots outlive their volume, so that a deletion by mistake
// can be undone.
const OrphansKept = 24 * time.Hour

// Retention returns the scheduled snapshots that have expired, including attached ones, and those
// whose source was deleted but which are not marked as orphans yet. It leaves out those that are
// already kept for a resync. It scans every volume.
func (v *View) Retention(now time.Time) (expired, orphans []*metapb.Volume) {
	var sources []string
	bySource := map[string][]*volume{}
	for vol := range values(v.volumes) {
		if !vol.madeBySchedule() {
			continue
		}
		source := vol.Source.VolumeId
		if bySource[source] == nil {
			sources = append(sources, source)
		}
		bySource[source] = append(bySource[source], vol)
	}
	for _, source := range sources {
		made := bySource[source]
		for _, s := range v.expired(made, now.UnixNano()) {
			if !s.Released || !v.keptForResync(s) {
				expired = append(expired, s.Volume)
			}
		}
		if v.sourceVolume(made[0]) != nil {
			continue
		}
		for _, s := range made {
			if s.Schedules.MadeBy == snapshotSchedule && s.Schedules.OrphanedAt == 0 {
				orphans = append(orphans, s.Volume)
			}
		}
	}
	return withoutKeptGroups(expired), orphans
}

// withoutKeptGroups removes the members of group snapshots that are not listed in full.
func withoutKeptGroups(snapshots []*metapb.Volume) []*metapb.Volume {
	listed := map[string]int{}
	for _, s := range snapshots {
		listed[s.Source.Group.GetId()]++
	}
	return slices.DeleteFunc(snapshots, func(s *metapb.Volume) bool { return listed[s.Source.Group.GetId()] < s.Source.Group.Members() })
}

func (v *volume) madeBySchedule() bool {
	return v.Snapshot && v.Schedules.GetMadeBy() != metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED
}

// sourceVolume returns nil if a snapshot's source was deleted.
func (v *View) sourceVolume(snapshot *volume) *metapb.Volume {
	return v.lookupText(snapshot.Source.VolumeId).Volume
}

// expired selects from all scheduled snapshots of one volume, which it reorders.
func (v *View) expired(made []*volume, now int64) (list []*volume) {
	source := v.sourceVolume(made[0])
	if source != nil && !Schedulable(source) {
		return nil
	}
	partial := 0                                   // of the newer snapshots; they displace only each other
	slices.SortFunc(made, func(a, b *volume) int { // newest first
		return cmp.Or(b.Created.Compare(a.Created), cmp.Compare(b.CreatedAt, a.CreatedAt), b.id.Compare(a.id.UUID))
	})
	policy, kept := v.Schedule(source, snapshotSchedule), 0
	for _, s := range made {
		state, over := source.GetSchedules().Of(s.Schedules.MadeBy), false
		switch {
		case s.Recovery != nil, s.Id == state.GetRunning().GetSnapshotId():
		case s.Schedules.MadeBy == backupSchedule:
			over = s.Id != state.GetLast().GetSnapshotId() || s.ServesAsBaseline()
		case source == nil:
			over = s.Schedules.OrphanedAt != 0 && v.settings.GetClock().Age(time.Unix(0, s.Schedules.OrphanedAt), time.Unix(0, now)) >= OrphansKept
		case s.pending(): // its job was abandoned
			over = true
		default:
			kept++
			rank := kept - partial
			if s.inPartialGroup() {
				rank, partial = kept, partial+1
			}
			// Without positions, the last snapshot is not the newest if the leader's clock went back.
			over = rank > policy.Keep && policy.Schedule != "" && !state.GetRetentionSuspended() && s.Id != state.GetLast().GetSnapshotId()
		}
		if over {
			list = append(list, s)
		}
	}
	return list
}

// expireSnapshot repeats the leader's decision, since the state may have changed after it.
func (d *draft) expireSnapshot(v *volume) error {
	all := []*volume{v}
	if g := v.group(); g != nil {
		all = d.groupMembers(g.Name)
	}
	if i := slices.IndexFunc(all, func(s *volume) bool { return !d.hasExpired(s) }); i >= 0 {
		return fmt.Errorf("%w: %s %q has not expired", block.ErrPrecondition, kindOf(all[i].Volume), all[i].Name)
	}
	if d.keepForResync(all) {
		return nil
	}
	d.routine = v.Schedules.MadeBy == backupSchedule
	return d.deleteVolume(&metapb.DeleteVolume{Id: v.Id, WithGroup: true})
}

func (d *draft) hasExpired(s *volume) bool {
	if !s.madeBySchedule() {
		return false
	}
	made := slices.DeleteFunc(d.wholeFamily(s), func(o *volume) bool { return !o.madeBySchedule() || o.Source.VolumeId != s.Source.VolumeId })
	return slices.Contains(d.expired(made, d.time), s)
}

func (d *draft) orphanSnapshot(v *volume) error {
	if !v.madeBySchedule() || d.sourceVolume(v) != nil {
		return fmt.Errorf("%w: %q is no scheduled snapshot of a deleted volume", block.ErrPrecondition, v.Name)
	}
	if v.Schedules.OrphanedAt == 0 {
		next := v.annotated()
		next.Schedules.OrphanedAt = d.time
		d.store(next)
		d.emitVolume(SnapshotOrphaned, v, "", "scheduled snapshot %q expires in %.0f hours, because volume %q was deleted", v.Name, OrphansKept.Hours(), v.Source.VolumeName)
	}
	return nil
}
