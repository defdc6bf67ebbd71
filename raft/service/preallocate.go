package service

import (
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// preallocationOf adds up the progress of a volume's replicas. It returns nil for a thin volume.
func (s *volumeAPI) preallocationOf(v *metadata.View, vol *metapb.Volume) *metapb.Preallocation {
	if !vol.Preallocated() {
		return nil
	}
	shares := space.Shares(v, vol)
	replicas := int64(vol.Wanted().GetReplicas())
	sum := &metapb.Preallocation{Total: shares.Unplaced * replicas}
	for disk, share := range shares.Disks {
		if sum.Total += share; s.nodes.Usable(v, query.Disk(v, disk)) {
			reported := s.nodes.Usage.Preallocation(vol.GetId(), disk)
			sum.Reserved += min(share, reported.GetReserved())
			sum.Ready += min(share, reported.GetReady())
		}
	}
	sum.Total = max(sum.Total, vol.GetWantedSize()*replicas) // replicas may be missing
	return sum
}
