package service

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func lacksReflink(d *metapb.Disk) bool {
	return d.GetState() != metapb.Disk_FAILED && !d.GetReflink() // a failed disk reports no features
}

// doomedSchedule returns a condition if a volume's next scheduled snapshot or backup will be
// refused, or nil. Its failure would show that too, but perhaps only in a month.
func doomedSchedule(v *metadata.View, vol *metapb.Volume) *metapb.Condition {
	id, err := metapb.ParseVolumeID("volume id", vol.GetId())
	failed := vol.GetSchedules().Of(metapb.ScheduleKind_SCHEDULE_SNAPSHOT).GetFailure() != nil ||
		vol.GetSchedules().Of(metapb.ScheduleKind_SCHEDULE_BACKUP).GetFailure() != nil
	if err != nil || failed || vol.GetPolicy().GetSnapshotSchedule()+vol.GetPolicy().GetBackupSchedule() == "" {
		return nil
	}
	disks, _ := v.Intact(id) // a degraded volume is reported anyway
	for _, disk := range disks {
		if lacksReflink(diskOf(v, disk)) {
			return condition(metapb.Condition_WARNING, "volume "+vol.GetName(),
				fmt.Sprintf("Its schedule will fail: it has data on disk %s, whose file system has no reflink and so cannot hold snapshots.", disk),
				fmt.Sprintf("Add a disk with XFS and move the data there with `gabion disk drain %s`, or remove the schedule.", disk))
		}
	}
	return nil
}

func doomedSchedules(d *diagnosis) []*metapb.Condition {
	if !slices.ContainsFunc(d.view.Disks(), lacksReflink) {
		return nil
	}
	var list namedList
	for vol := range d.view.Scheduled() {
		if c := doomedSchedule(d.view, vol); c != nil {
			list.addVolume(d.ofVolumes(volumeProblem, "reflink"), vol, func() *metapb.Condition { return c })
		}
	}
	return list.conditions("failing schedule", "Resolve the listed ones first.")
}
