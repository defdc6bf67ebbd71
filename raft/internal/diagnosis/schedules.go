package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (d *diagnoser) scheduleConditions() []*metapb.Condition {
	var late, unexpired namedList
	for vol := range d.View.Scheduled() {
		for _, kind := range metapb.ScheduleKinds() {
			state := vol.GetSchedules().Of(kind)
			if isLate(state, d.Now) {
				late.addVolume(d.lateSchedule(kind, state), vol, false, func() *metapb.Condition { return d.lateCondition(vol, kind) })
			}
			if retentionStopped(state) {
				key := strconv.FormatBool(state.GetRetentionSuspended())
				if p := d.View.Schedule(vol, kind).From; p.GetRetentionSuspended() { // each has its own remedy
					key += "/" + p.GetNamespace()
				}
				unexpired.addVolume(d.ofVolumes(retentionProblem, key), vol, false,
					func() *metapb.Condition { return d.retentionCondition(vol, kind) })
			}
		}
	}
	const remedy = "Resolve the listed ones first: the others usually have the same cause."
	return append(late.conditions("failed or overdue schedule", remedy), unexpired.conditions("retention problem", remedy)...)
}

// lateSchedule returns the cause of a failed or overdue job. Each backup target has its own.
func (d *diagnoser) lateSchedule(kind metapb.ScheduleKind, state *metapb.ScheduleState) *cause {
	var c *cause
	switch snapshots, failed := kind == metapb.ScheduleKind_SCHEDULE_SNAPSHOT, state.GetFailure() != nil; {
	case snapshots && failed:
		return d.ofVolumes(snapshotFailed, "")
	case snapshots:
		return d.ofVolumes(scheduleOverdue, kind.Text())
	case failed:
		c = d.ofVolumes(backupFailed, state.GetTarget())
	default:
		c = d.ofVolumes(scheduleOverdue, kind.Text()+"/"+state.GetTarget())
	}
	c.summary = "target " + state.GetTarget()
	return c
}

func (in *Input) volumeSchedules(vol *metapb.Volume) (list []*metapb.Condition) {
	for _, kind := range metapb.ScheduleKinds() {
		state := vol.GetSchedules().Of(kind)
		if isLate(state, in.Now) {
			list = append(list, in.lateCondition(vol, kind))
		}
		if retentionStopped(state) {
			list = append(list, in.retentionCondition(vol, kind))
		}
	}
	return list
}

func isLate(state *metapb.ScheduleState, now time.Time) bool {
	return state.GetFailure() != nil || state.Overdue(now)
}

func retentionStopped(state *metapb.ScheduleState) bool {
	return state.GetRetentionSuspended() || state.GetRetentionProblem() != ""
}

func (in *Input) lateCondition(vol *metapb.Volume, kind metapb.ScheduleKind) *metapb.Condition {
	state, now := vol.GetSchedules().Of(kind), in.Now
	ago := func(at int64) time.Duration { return now.Sub(time.Unix(0, at)).Round(time.Second) }
	var problems []string
	if state.Overdue(now) {
		problems = append(problems, fmt.Sprintf("Its scheduled %s is overdue: it was due %s ago.", kind.Text(), ago(state.GetTiming().GetDueAt())))
	}
	remedy := "It waits for other jobs of the Raft leader. If this persists, choose a longer interval, or spread the volumes' schedules."
	toTarget := kind == metapb.ScheduleKind_SCHEDULE_BACKUP
	switch failure := state.GetFailure(); {
	case failure != nil:
		problems = append(problems, fmt.Sprintf("Its scheduled %s failed %s ago: %s.", kind.Text(), ago(failure.GetAt()), in.quote(failure.GetMessage())))
		remedy = "Remove the cause. The cluster tries again within 15 minutes."
	case !metadata.Schedulable(vol):
		remedy = "The schedule continues when the volume is complete and can be used."
	case state.GetRunning() != nil && toTarget:
		remedy = fmt.Sprintf("It is still running. Check that target %q responds. If this recurs, choose a longer interval.", state.GetTarget())
	case state.GetRunning() != nil:
		remedy = "It is still running. If this recurs, choose a longer interval."
	case toTarget:
		remedy = fmt.Sprintf("It waits for target %q, or for other backups to it. Check that the target responds. "+
			"If this persists, choose a longer interval, or spread the volumes' schedules.", state.GetTarget())
	}
	remedy = cmp.Or(in.groupRemedy(vol), remedy)
	good := state.GetLast().GetStartedAt()
	if r := in.Restorability(vol); toTarget && r != nil {
		good = r.GetTakenAt()
	}
	if good != 0 {
		problems = append(problems, fmt.Sprintf("The last good one began %s ago.", ago(good)))
	} else if state.GetLast() == nil {
		problems = append(problems, "None has succeeded yet.")
	}
	return volumeCondition(metapb.Condition_WARNING, vol, strings.Join(problems, " "), remedy)
}

func (in *Input) retentionCondition(vol *metapb.Volume, kind metapb.ScheduleKind) *metapb.Condition {
	state := vol.GetSchedules().Of(kind)
	if state.GetRetentionSuspended() {
		p := in.View.Schedule(vol, kind)
		remedy := fmt.Sprintf("Confirm or correct the number to keep: `gabion volume set %s --%s-keep %d`.", vol.GetId(), kind.Text(), p.Keep)
		switch keep := p.From.GetSettings().Schedule(kind).Keep; p.From.Origin() {
		case metapb.ScheduleState_CLUSTER:
			remedy = fmt.Sprintf("Check the cluster's backup policy, and confirm it: `gabion backup policy set --keep %d`.", keep)
		case metapb.ScheduleState_NAMESPACE:
			remedy = fmt.Sprintf("Check its namespace's backup policy, and confirm it: `gabion backup policy set --namespace %s --keep %d`.", p.From.GetNamespace(), keep)
		}
		return volumeCondition(metapb.Condition_WARNING, vol,
			fmt.Sprintf("Its scheduled %ss do not expire, because a quorum recovery may have restored an outdated policy.", kind.Text()), remedy)
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("Its last backup succeeded, but expired backups remain in target %q: %s.", state.GetTarget(), in.quote(state.GetRetentionProblem())),
		"Remove the cause. The cluster tries again after the next backup.")
}

// SnapshotObstacle says why no snapshot of a volume can be taken now, or returns "". A primary that
// is down is no obstacle, because the wait for the snapshot replaces it.
func (h *Health) SnapshotObstacle(vol *metapb.Volume) string {
	id, rated := query.ID(vol.GetId()), new(metapb.VolumeHealth)
	rated.Primary = h.View.Grant(id).GetNode()
	h.rateReplicas(id, rated)
	switch {
	case vol.Filling():
		return "it is still being restored"
	case !metadata.Schedulable(vol):
		return "it cannot be used"
	case rated.Replicas == 0:
		replicas, _ := h.replicas(h.View.Layout(id))
		if i := slices.IndexFunc(replicas, func(r replica) bool { return r.awaited }); i >= 0 {
			return "it waits for disk " + replicas[i].disk
		}
		return "it has no replica in sync"
	case rated.State == metapb.VolumeHealth_BLOCKED, h.stalled[vol.GetId()]:
		return "its I/O is blocked"
	case h.View.MayClone(id) != nil, query.CheckSourceDisks(h.View, id, vol.GetWantedSize()) != nil:
		return "one of its disks cannot hold a snapshot"
	}
	return ""
}

// groupRemedy returns the advice for an unavailable volume of a schedule group, or "".
func (in *Input) groupRemedy(vol *metapb.Volume) string {
	group := vol.GetPolicy().GetScheduleGroup()
	if group == "" || in.Health().SnapshotObstacle(vol) == "" {
		return ""
	}
	return fmt.Sprintf("Make the volume available: until then, schedule group %q gets no whole snapshot or backup. "+
		"If the others do not need it, run `gabion volume set %s --schedule-group none`.", group, vol.GetId())
}
