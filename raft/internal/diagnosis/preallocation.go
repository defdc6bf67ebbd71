package diagnosis

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (d *diagnoser) preallocationConditions(disks []*metapb.Disk) []*metapb.Condition {
	if !slices.ContainsFunc(disks, d.aboveLowWater) {
		return nil
	}
	list := d.listVolumes(causeKey{kind: notReserved}, false, d.View.Preallocated(), d.preallocationCondition)
	return list.volumeConditions(metapb.Condition_WARNING, "also short of space to preallocate", "Add disks, or free space.")
}

// preallocationCondition says that a nearly full disk keeps a volume from reserving its space, or
// is nil.
func (in *Input) preallocationCondition(vol *metapb.Volume) *metapb.Condition {
	if !vol.Preallocated() || vol.GetDeletion() != nil || in.Space == nil {
		return nil
	}
	need := in.Space().Unreserved(vol)
	for _, m := range in.View.Replicas(query.ID(vol.GetId())) {
		disk, mark := in.Nodes.Latest(query.Disk(in.View, m.GetDiskId())), fill.HighWater+fill.Margin
		if need.Unplaced > 0 { // its primary places no extent group while a disk is above this mark
			mark = fill.HighWater
		}
		missing := need.Unplaced + need.Disks[disk.GetId()]
		if missing > 0 && disk.GetState() != metapb.Disk_FAILED && in.balance(disk).Room(mark) < 0 {
			return volumeCondition(metapb.Condition_WARNING, vol,
				fmt.Sprintf("Its space is not guaranteed: %s are not reserved, and disk %s of node %s is nearly full.",
					block.FormatSize(missing), disk.GetPath(), disk.GetNode()),
				"Add a disk or free space; preallocation then continues.")
		}
		if !in.aboveLowWater(disk) {
			continue
		}
		if clone := in.Space().LastingBorrower(vol, disk, in.Now); clone != nil {
			return volumeCondition(metapb.Condition_WARNING, vol,
				fmt.Sprintf("Its space is not guaranteed: it shares blocks with the thin clone %s, and disk %s of node %s has too little room to copy them.",
					clone.GetName(), disk.GetPath(), disk.GetNode()),
				fmt.Sprintf("Delete the clone, or free space until the copy fits below %.0f%%.", 100*fill.LowWater))
		}
	}
	return nil
}

// aboveLowWater reports whether a disk is too full for optional copies, which stop an extent short
// of that mark.
func (in *Input) aboveLowWater(d *metapb.Disk) bool {
	b := in.balance(d)
	return d.GetState() != metapb.Disk_FAILED && b.Room(fill.LowWater)-b.Reclaimable < 2*in.View.Geometry().ExtentSize
}
