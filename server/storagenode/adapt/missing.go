package adapt

import (
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// MissingReplicas returns the replicas of open volumes that are out, for a heartbeat.
func MissingReplicas(volumes []core.VolumeStatus) (list []*metapb.MissingReplica) {
	for _, v := range volumes {
		for _, m := range v.Replicas {
			if m.State == core.StateOut || m.State == core.StateResyncing {
				list = append(list, &metapb.MissingReplica{VolumeId: v.ID.String(), DiskId: m.Disk.String(), Left: m.Left})
			}
		}
	}
	return list
}
