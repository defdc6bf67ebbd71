package schedule

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// groupPatience is how long a pending group waits in any case. It covers a failover.
const groupPatience = 10 * time.Second

// abandonStuckGroups abandons the jobs of the pending groups that wait for a volume which is
// unavailable or has left. The sweep then deletes the group, which frees the other volumes. The
// jobs cannot do this themselves, because some may wait for a turn for hours.
func (r *runner) abandonStuckGroups(ctx context.Context, v *metadata.View, now time.Time) {
	reasons := map[string]string{} // by the group's name
	var steps []*metapb.ScheduleCommand
	for s := range v.Pending() {
		kind, source, group := s.GetSchedules().GetMadeBy(), s.GetSource().GetVolumeId(), s.GetSource().GetGroup().GetName()
		running := volumeOf(v, source).GetSchedules().Of(kind).GetRunning()
		if group == "" || running.GetSnapshotId() != s.GetId() || now.Sub(time.Unix(0, running.GetStartedAt())) < groupPatience {
			continue
		}
		if _, known := reasons[group]; !known {
			reasons[group] = r.whyStuck(v, kind, group)
		}
		if reasons[group] == "" {
			continue
		}
		if j := r.jobs[jobKey{kind, source}]; j != nil {
			j.cancel()
		}
		fail := &metapb.ScheduleCommand_Fail{Message: fmt.Sprintf("group snapshot %q was abandoned, because %s", group, reasons[group]), Abandon: true}
		steps = append(steps, &metapb.ScheduleCommand{VolumeId: source, Kind: kind, Step: &metapb.ScheduleCommand_Fail_{Fail: fail}})
		r.sweepAt = time.Time{}
	}
	r.commitAll(ctx, steps)
}

// whyStuck returns "" if a pending group is worth waiting for.
func (r *runner) whyStuck(v *metadata.View, kind metapb.ScheduleKind, group string) string {
	obstacle, keys := r.obstaclesIn(v), map[groupKey]bool{}
	for _, member := range v.Group(group) {
		vol := volumeOf(v, member.GetSource().GetVolumeId())
		if why := obstacle(vol); why != "" {
			return fmt.Sprintf("volume %q is unavailable: %s", vol.GetName(), why)
		}
		keys[groupOf(v, kind, vol)] = true
	}
	if len(keys) > 1 || keys[groupKey{}] {
		return "a volume has left the schedule group"
	}
	return ""
}
