package service

import (
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/reservation"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func (s *Service) ledger(v *metadata.View, topology placement.Cell) reservation.Ledger {
	return reservation.Ledger{View: v, Topology: topology, Owned: s.nodes.Usage.Owned}
}

// mayReserve reports whether a command may make a preallocated volume need more space.
func mayReserve(v *metadata.View, c *metapb.Command) bool {
	preallocated := func(id string) bool {
		vol, _, _ := query.VolumeByID(v, id) // the state machine reports an unknown volume
		return vol.Preallocated()
	}
	switch k := c.GetKind().(type) {
	case *metapb.Command_CreateVolume:
		return k.CreateVolume.GetPolicy().GetPreallocate() && !k.CreateVolume.GetSnapshot()
	case *metapb.Command_ResizeVolume:
		return preallocated(k.ResizeVolume.GetId())
	case *metapb.Command_SetPolicy:
		return k.SetPolicy.GetChanges().GetPreallocate() || preallocated(k.SetPolicy.GetVolumeId())
	}
	return false
}

// checkReservation refuses a preallocated volume that needs more space than before, and lacks it.
func (s *Service) checkReservation(v *metadata.View, vol *metapb.Volume) error {
	old := v.Volume(query.ID(vol.GetId()))
	more := !old.Preallocated() || vol.GetWantedSize() > old.GetWantedSize() || vol.Wanted().NeedsMoreThan(old.Wanted())
	if !vol.Preallocated() || !more {
		return nil
	}
	return s.ledger(v, s.nodes.Topology(v)).Check(vol)
}

// limitToFreeSpace reduces the room for thin volumes to that for volumes of a policy.
func (s *Service) limitToFreeSpace(v *metadata.View, thin placement.Capacity, p *metapb.Policy, rack string) placement.Capacity {
	if !p.GetPreallocate() {
		return thin
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	free := s.ledger(v, s.nodes.Topology(v)).Capacity(p, rack).Available
	return placement.Capacity{Available: min(thin.Available, free), MaximumVolumeSize: min(thin.MaximumVolumeSize, free)}
}

// preallocationOf adds up the progress of a volume's replicas. It returns nil for a thin volume.
func (s *Service) preallocationOf(v *metadata.View, vol *metapb.Volume) *metapb.Preallocation {
	if !vol.Preallocated() {
		return nil
	}
	shares, unplaced := reservation.Shares(v, vol)
	replicas := int64(vol.Wanted().GetReplicas())
	sum := &metapb.Preallocation{Total: unplaced * replicas}
	for disk, share := range shares {
		if sum.Total += share; s.nodes.Usable(v, query.Disk(v, disk)) {
			reported := s.nodes.Usage.Preallocation(vol.GetId(), disk)
			sum.Reserved += min(share, reported.GetReserved())
			sum.Ready += min(share, reported.GetReady())
		}
	}
	sum.Total = max(sum.Total, vol.GetWantedSize()*replicas) // replicas may be missing
	return sum
}
