package query

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Live reports whether a volume is not reclaimable. A reclaimable one yields when there is no room
// for it, and so raises no warning. See "Reclaimable data" in raft/metadata/DEPARTURES.md.
func Live(v *metadata.View, vol *metapb.Volume) bool { return !v.Reclaimable(ID(vol.GetId())) }

// OnlyLive returns a copy of a list, without the reclaimable volumes.
func OnlyLive(v *metadata.View, ids []block.VolumeID) []block.VolumeID {
	return slices.DeleteFunc(slices.Clone(ids), v.Reclaimable)
}

// NoReplica is the remedy for a volume that has data without a reachable in-sync replica.
func NoReplica(vol *metapb.Volume) string {
	if vol.GetDeletion() != nil {
		return "bring a replica back; " + remedy.Purge(vol.GetId())
	}
	return remedy.NoReplica(vol.GetId())
}

// Remaining is like View.Contents, for disks that cannot be read. It omits the extent groups of
// reclaimable volumes that no other disk has, because no rebuild moves them.
func Remaining(v *metadata.View, keep func(*metapb.Disk) bool) map[string]metadata.Content {
	remaining := map[string]metadata.Content{}
	for disk, all := range v.Contents(keep) {
		left := metadata.Content{ExtentGroups: all.ExtentGroups}
		works := func(id string) bool {
			return id != disk && Disk(v, id).GetState() != metapb.Disk_FAILED && !Disk(v, id).GetLost()
		}
		for _, id := range all.Volumes {
			if !v.Reclaimable(id) {
				left.Volumes = append(left.Volumes, id)
				continue
			}
			movable := false
			for group := range v.ExtentGroups(id) {
				switch {
				case !slices.Contains(group.GetDisks(), disk):
				case slices.ContainsFunc(group.GetDisks(), works):
					movable = true
				default:
					left.ExtentGroups--
				}
			}
			if movable {
				left.Volumes = append(left.Volumes, id)
			}
		}
		if left.ExtentGroups > 0 {
			remaining[disk] = left
		}
	}
	return remaining
}
