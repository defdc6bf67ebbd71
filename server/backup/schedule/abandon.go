package schedule

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// pendingTimeout is how long a pending snapshot waits in any case. It covers a failover.
const pendingTimeout = 10 * time.Second

// abandonStuck abandons the jobs whose snapshot is not worth waiting for. The sweep then deletes
// that, which frees its volume, its group and its disks. The jobs cannot do this themselves, because
// some may wait for a turn for hours.
func (r *runner) abandonStuck(ctx context.Context, v *metadata.View, now time.Time) {
	var steps []*metapb.ScheduleCommand
	abandon := func(key jobKey, why string) {
		if j := r.jobs[key]; j != nil {
			j.cancel()
		}
		fail := &metapb.ScheduleCommand_Fail{Message: why, Abandon: true}
		steps = append(steps, &metapb.ScheduleCommand{VolumeId: key.volume, Kind: key.kind, Step: &metapb.ScheduleCommand_Fail_{Fail: fail}})
		r.sweepAt = time.Time{}
	}
	obstacle := sync.OnceValue(func() obstacles { return r.Metadata.SnapshotObstacles(v) })
	reasons := map[string]string{} // by the group's name
	for s := range v.Pending() {
		kind, source, group := s.GetSchedules().GetMadeBy(), jobs.VolumeOf(v, s.GetSource().GetVolumeId()), s.GetSource().GetGroup().GetName()
		running, key := source.GetSchedules().Of(kind).GetRunning(), jobKey{kind, source.GetId()}
		if running.GetSnapshotId() != s.GetId() || now.Sub(time.Unix(0, running.GetStartedAt())).Abs() < pendingTimeout {
			continue
		}
		if group == "" {
			if why := obstacle()(source); why != "" {
				abandon(key, noSnapshot(why).Error())
			}
			continue
		}
		if _, known := reasons[group]; !known {
			reasons[group] = obstacle().whyStuck(v, kind, group)
		}
		if reasons[group] != "" {
			abandon(key, fmt.Sprintf("group snapshot %q was abandoned, because %s", group, reasons[group]))
		}
	}
	unfinished := slices.Collect(maps.Keys(r.jobs))
	for vol := range v.Loading() { // no job resumes its backup until the restore has ended
		if key := (jobKey{backups, vol.GetId()}); r.jobs[key] == nil {
			unfinished = append(unfinished, key)
		}
	}
	for _, key := range unfinished {
		switch vol := jobs.VolumeOf(v, key.volume); {
		case key.kind != backups:
		case backsUpDiscardedData(vol): // the restore counts on the space
			abandon(key, "a restore has discarded the content of its snapshot")
		case backsUpLostData(v, vol):
			abandon(key, "the disks of its snapshot are lost")
		}
	}
	r.commitAll(ctx, steps)
}

func noSnapshot(obstacle string) error {
	return fmt.Errorf("no snapshot can be taken, because %s", obstacle)
}

func backsUpDiscardedData(vol *metapb.Volume) bool {
	running, o := vol.GetSchedules().GetBackup().GetRunning(), vol.GetOverwrite()
	return running != nil && o.GetDiscarded() && vol.GetRevert().GetSnapshotId() == o.GetSnapshotId() &&
		vol.GetRevert().GetRequestedAt() > running.GetStartedAt()
}

// backsUpLostData reports whether the running backup of a deleted volume reads content of which a
// part is only on lost disks.
func backsUpLostData(v *metadata.View, vol *metapb.Volume) bool {
	id, err := metapb.ParseVolumeID("snapshot id", vol.GetSchedules().GetBackup().GetRunning().GetSnapshotId())
	if err != nil || vol.GetDeletion() == nil {
		return false
	}
	remains := map[string]bool{}
	for _, d := range v.Disks() {
		remains[d.GetId()] = !d.GetLost()
	}
	return slices.ContainsFunc(v.ReplicaSets(id), func(disks []string) bool {
		return !slices.ContainsFunc(disks, func(disk string) bool { return remains[disk] })
	})
}

// whyStuck returns "" if a pending group is worth waiting for.
func (obstacle obstacles) whyStuck(v *metadata.View, kind metapb.ScheduleKind, group string) string {
	keys := map[groupKey]bool{}
	for _, member := range v.Group(group) {
		vol := jobs.VolumeOf(v, member.GetSource().GetVolumeId())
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
