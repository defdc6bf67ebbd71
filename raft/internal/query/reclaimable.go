package query

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Yields reports whether a volume must neither hold up work on hardware nor raise a warning. See
// "Reclaimable data" in raft/metadata/DEPARTURES.md.
func Yields(v *metadata.View, id block.VolumeID) bool {
	return v.Reclaimable(id) && v.Level() >= metadata.LevelSpace
}

// Live is the opposite of Yields.
func Live(v *metadata.View, vol *metapb.Volume) bool { return !Yields(v, ID(vol.GetId())) }

// OnlyLive returns a copy of a list, without the volumes that yield.
func OnlyLive(v *metadata.View, ids []block.VolumeID) []block.VolumeID {
	return slices.DeleteFunc(slices.Clone(ids), func(id block.VolumeID) bool { return Yields(v, id) })
}

// Remaining is like View.Contents, for disks that cannot be read. It omits what no rebuild moves:
// deleted volumes, and the snapshots that go with them.
func Remaining(v *metadata.View, keep func(*metapb.Disk) bool) map[string]metadata.Content {
	remaining := map[string]metadata.Content{}
	for disk, all := range v.Contents(keep) {
		left := metadata.Content{Runs: all.Runs}
		for _, id := range all.Volumes {
			if vol := v.Volume(id); !Yields(v, id) || vol.GetSnapshot() && !Yields(v, ID(vol.GetSource().GetVolumeId())) {
				left.Volumes = append(left.Volumes, id)
				continue
			}
			for run := range v.Runs(id) {
				if slices.Contains(run.GetDisks(), disk) {
					left.Runs--
				}
			}
		}
		if left.Runs > 0 {
			remaining[disk] = left
		}
	}
	return remaining
}
