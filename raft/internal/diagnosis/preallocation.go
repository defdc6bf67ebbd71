package diagnosis

import (
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

func (d *diagnoser) preallocationConditions(disks []*metapb.Disk) []*metapb.Condition {
	if !slices.ContainsFunc(disks, placement.AboveHighWater) {
		return nil
	}
	list := d.listVolumes(causeKey{kind: notReserved}, false, d.View.Preallocated(), d.preallocationCondition)
	return list.volumeConditions(metapb.Condition_WARNING, "also short of space to preallocate", "Add disks, or free space.")
}

// preallocationCondition says that a nearly full disk keeps a volume from reserving its space, or
// is nil.
func (in *Input) preallocationCondition(vol *metapb.Volume) *metapb.Condition {
	if !vol.Preallocated() || vol.GetDeletion() != nil {
		return nil
	}
	shares := space.Shares(in.View, vol)
	for _, id := range slices.Sorted(maps.Keys(shares.Disks)) {
		disk := in.Nodes.WithReports([]*metapb.Disk{query.Disk(in.View, id)})[0]
		owned, known := in.Usage.Owned(in.View, vol.GetId(), id)
		if missing := shares.Unplaced + max(0, shares.Disks[id]-owned); missing > 0 && known && placement.AboveHighWater(disk) {
			return volumeCondition(metapb.Condition_WARNING, vol,
				fmt.Sprintf("Its space is not guaranteed: %s are not reserved, and disk %s of node %s is nearly full.",
					block.FormatSize(missing), disk.GetPath(), disk.GetNode()),
				"Add a disk or free space; preallocation then continues.")
		}
	}
	return nil
}
