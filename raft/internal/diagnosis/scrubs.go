package diagnosis

import (
	"fmt"
	"math"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// lateScrubConditions lists the disks whose scrubs will be overdue.
func (d *diagnoser) lateScrubConditions() []*metapb.Condition {
	var list namedList
	for _, disk := range d.View.Disks() {
		if late, ok := d.LateScrubs[disk.GetId()]; ok {
			c := d.lateScrubCondition(disk, late)
			d.ofDisk(scrubsBehind, disk).explains(c)
			list.add(func() *metapb.Condition { return c })
		}
	}
	return list.conditions("slowly scrubbed disk", "Raise --scrub-interval, or keep fewer snapshots.")
}

func (in *Input) lateScrubCondition(disk *metapb.Disk, late leader.LateScrubs) *metapb.Condition {
	const secondsPerDay = 24 * 60 * 60
	days := func(seconds float64) int64 { return int64(math.Ceil(seconds / secondsPerDay)) }
	takes := float64(late.Bytes) / float64(late.Speed)
	problem := fmt.Sprintf("Scrubs on disk %s will be overdue: %s are due, which takes up to %s at the measured %s/s.",
		metadata.DiskName(disk), block.FormatSize(late.Bytes), text.Count(days(takes), "day"), block.FormatSize(late.Speed))
	remedy := fmt.Sprintf("Raise --scrub-interval to %dd on all servers, add disks, or keep fewer snapshots.",
		days(in.ScrubInterval.Seconds()+takes))
	return condition(metapb.Condition_WARNING, "disk "+disk.GetId(), problem, remedy)
}
