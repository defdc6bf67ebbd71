package schedule

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// partialSuffix ends the name of a group that omits volumes, so that every list shows it.
const partialSuffix = "-partial"

// groupKey identifies the volumes that share the jobs of one kind of schedule. See "Schedules" in
// raft/metadata/GROUPS.md.
type groupKey struct {
	kind             metapb.ScheduleKind
	namespace, name  string
	schedule, target string
}

// groupOf returns the zero key if a volume shares no jobs of that kind.
func groupOf(v *metadata.View, kind metapb.ScheduleKind, vol *metapb.Volume) groupKey {
	name, p := vol.GetPolicy().GetScheduleGroup(), v.Schedule(vol, kind)
	beingCreated := vol.Loading() && !vol.GetOverwrite().GetRunning() || vol.GetSource().GetPending()
	if name == "" || p.Schedule == "" || beingCreated {
		return groupKey{}
	}
	return groupKey{kind, vol.Namespace(), name, p.Schedule, p.Target}
}

// groupsIn returns the volumes of each group. It scans every volume.
func groupsIn(v *metadata.View, kind metapb.ScheduleKind) map[groupKey][]*metapb.Volume {
	groups := map[groupKey][]*metapb.Volume{}
	for vol := range v.Scheduled() {
		if key := groupOf(v, kind, vol); key != (groupKey{}) {
			groups[key] = append(groups[key], vol)
		}
	}
	return groups
}

// obstacles says why a group must continue without a volume, or returns "".
type obstacles func(*metapb.Volume) string

// split returns the volumes that take part in a group's next job, and the names of the others. A
// volume that has returned stays out until it has ended the job that its outage interrupted.
func (obstacle obstacles) split(v *metadata.View, kind metapb.ScheduleKind, group []*metapb.Volume) (present []*metapb.Volume, omitted []string) {
	for _, vol := range group {
		running := vol.GetSchedules().Of(kind).GetRunning()
		overtook := func(other *metapb.Volume) bool {
			return other.GetSchedules().Of(kind).GetLast().GetStartedAt() > running.GetStartedAt() && slices.Contains(lastOmitted(v, kind, other), vol.GetName())
		}
		if obstacle(vol) != "" || running != nil && slices.ContainsFunc(group, overtook) {
			omitted = append(omitted, vol.GetName())
		} else {
			present = append(present, vol)
		}
	}
	return present, omitted
}

// lastOmitted returns the names of the volumes that the group of a volume's last job left out.
func lastOmitted(v *metadata.View, kind metapb.ScheduleKind, vol *metapb.Volume) []string {
	last := vol.GetSchedules().Of(kind).GetLast()
	if g := jobs.VolumeOf(v, last.GetSnapshotId()).GetSource().GetGroup(); g != nil {
		return g.GetOmitted()
	}
	return last.GetGroupOmitted()
}

// newGroup returns the group snapshot with which a job begins, or nil if the volume is in no group.
// It fails for an unavailable volume, which would hold up its group or one of its target's turns.
func (a *attempt) newGroup() (*metapb.CreateGroup, error) {
	v := a.View()
	key, obstacle := groupOf(v, a.kind, a.vol), obstacles(a.Metadata.SnapshotObstacles(v))
	if why := obstacle(a.vol); why != "" && a.state().GetRunning() == nil {
		if key == (groupKey{}) {
			return nil, noSnapshot(why)
		}
		return nil, fmt.Errorf("schedule group %q continues without this volume, because %s", key.name, why)
	}
	if key == (groupKey{}) {
		return nil, nil
	}
	present, omitted := obstacle.split(v, a.kind, groupsIn(v, a.kind)[key])
	g, suffix := &metapb.CreateGroup{Id: block.NewUUID().String(), Omitted: omitted}, ""
	for _, vol := range present {
		g.Members = append(g.Members, &metapb.CreateGroup_Member{SourceId: vol.GetId(), SnapshotId: block.NewUUID().String()})
	}
	if len(omitted) > 0 {
		suffix = partialSuffix
	}
	prefix := strings.TrimPrefix(key.namespace+"-"+key.name, "-")
	g.Name = a.timedName(prefix, func(name string) bool { return len(prefix+suffix) > maxNamePrefix || v.Group(name+suffix) != nil }) + suffix
	return g, nil
}

// oneBeginnerPerGroup reduces the due jobs that would begin a group snapshot to at most one for
// each group. Those of unavailable volumes remain, so that their failure is recorded.
func (r *runner) oneBeginnerPerGroup(v *metadata.View, kind metapb.ScheduleKind, due []dueJob) (kept []dueJob) {
	begins := func(d dueJob) bool {
		return groupOf(v, kind, d.vol) != groupKey{} && d.vol.GetSchedules().Of(kind).GetRunning() == nil
	}
	if !slices.ContainsFunc(due, begins) {
		return due
	}
	slices.SortFunc(due, longestWaitingFirst)
	obstacle, waiting := obstacles(r.Metadata.SnapshotObstacles(v)), map[groupKey][]dueJob{}
	for _, d := range due {
		if key := groupOf(v, kind, d.vol); begins(d) && obstacle(d.vol) == "" {
			waiting[key] = append(waiting[key], d)
		} else {
			kept = append(kept, d)
		}
	}
	busy := func(vol *metapb.Volume) bool {
		state := vol.GetSchedules().Of(kind)
		return metadata.Schedulable(vol) && (!v.Schedule(vol, kind).Planned(state) || state.GetRunning() != nil || r.jobs[jobKey{kind, vol.GetId()}] != nil)
	}
	groups := groupsIn(v, kind)
	for key, due := range waiting {
		present, _ := obstacle.split(v, kind, groups[key])
		if d, ok := beginner(v, kind, present, due); ok && !slices.ContainsFunc(present, busy) {
			kept = append(kept, d)
		}
	}
	return kept
}

// beginner chooses the job that begins a group's snapshot, and so gives the others its timing. A
// volume that has failed waits for one whose last job succeeded, unless its own backup is lost. If
// that job left it out, the other volume runs early, so that the group is soon whole again.
func beginner(v *metadata.View, kind metapb.ScheduleKind, present []*metapb.Volume, due []dueJob) (dueJob, bool) {
	healthy := slices.DeleteFunc(slices.Clone(present), func(vol *metapb.Volume) bool {
		state := vol.GetSchedules().Of(kind)
		return !metadata.Schedulable(vol) || state.GetFailure() != nil || state.GetLast() == nil
	})
	for _, d := range due {
		for _, other := range healthy {
			if slices.Contains(lastOmitted(v, kind, other), d.vol.GetName()) {
				return dueJob{other, d.since}, true
			}
		}
		if len(healthy) == 0 || d.vol.GetSchedules().Of(kind).GetFailure() == nil || d.vol.GetSchedules().Of(kind).GetLostBackupId() != "" {
			return d, true
		}
	}
	return dueJob{}, false
}
