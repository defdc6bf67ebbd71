package schedule

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// groupKey identifies the volumes that share the jobs of one kind of schedule. See "Schedules" in
// raft/metadata/GROUPS.md.
type groupKey struct {
	kind             metapb.ScheduleKind
	namespace, name  string
	schedule, target string
}

// groupOf returns the zero key if a volume shares no jobs of that kind.
func groupOf(kind metapb.ScheduleKind, vol *metapb.Volume) groupKey {
	name, p := vol.GetPolicy().GetScheduleGroup(), vol.GetPolicy().Schedule(kind)
	if name == "" || p.Schedule == "" || vol.Loading() || vol.GetSource().GetPending() {
		return groupKey{}
	}
	return groupKey{kind, vol.GetClaim().GetNamespace(), name, p.Schedule, p.Target}
}

// newGroup returns the group snapshot with which a job begins, or nil if the volume is in no group.
func (a *attempt) newGroup() *metapb.CreateGroup {
	key, v := groupOf(a.kind, a.vol), a.View()
	if key == (groupKey{}) {
		return nil
	}
	g := &metapb.CreateGroup{Id: block.NewUUID().String()}
	g.Name = a.timedName(strings.TrimPrefix(key.namespace+"-"+key.name, "-"), func(name string) bool { return v.Group(name) != nil })
	for vol := range v.Scheduled() {
		if groupOf(a.kind, vol) == key {
			g.Members = append(g.Members, &metapb.CreateGroup_Member{SourceId: vol.GetId(), SnapshotId: block.NewUUID().String()})
		}
	}
	return g
}

// withoutBusyGroups removes the due jobs that would begin a group snapshot too early: while another
// member's job runs or its schedule is not planned yet, or beside a member that has waited longer.
// A member that has failed leaves the beginning to one whose last job succeeded.
func (r *runner) withoutBusyGroups(v *metadata.View, kind metapb.ScheduleKind, due []dueJob) []dueJob {
	begins := func(d dueJob) bool {
		return groupOf(kind, d.vol) != groupKey{} && d.vol.GetSchedules().Of(kind).GetRunning() == nil
	}
	if !slices.ContainsFunc(due, begins) {
		return due
	}
	busy, healthy := map[groupKey]bool{}, map[groupKey]bool{}
	for vol := range v.Scheduled() {
		if !metadata.Schedulable(vol) {
			continue
		}
		key, state := groupOf(kind, vol), vol.GetSchedules().Of(kind)
		unplanned := state.GetTiming().GetSchedule() != vol.GetPolicy().Schedule(kind).Schedule
		busy[key] = busy[key] || unplanned || state.GetRunning() != nil || r.jobs[jobKey{kind, vol.GetId()}] != nil
		healthy[key] = healthy[key] || state.GetFailure() == nil && state.GetLast() != nil
	}
	slices.SortFunc(due, longestWaitingFirst)
	return slices.DeleteFunc(due, func(d dueJob) bool {
		if !begins(d) {
			return false
		}
		key := groupOf(kind, d.vol)
		if busy[key] || healthy[key] && d.vol.GetSchedules().Of(kind).GetFailure() != nil {
			return true
		}
		busy[key] = true
		return false
	})
}
