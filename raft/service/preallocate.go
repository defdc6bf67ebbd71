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
		create := k.CreateVolume
		return !create.GetSnapshot() && (create.GetPolicy().GetPreallocate() || preallocatedSource(v, create.GetSource()) != nil)
	case *metapb.Command_ResizeVolume:
		return preallocated(k.ResizeVolume.GetId())
	case *metapb.Command_SetPolicy:
		return k.SetPolicy.GetChanges().GetPreallocate() || preallocated(k.SetPolicy.GetVolumeId())
	}
	return false
}

// preallocatedSource returns the preallocated volume whose blocks a clone of a volume or snapshot
// would share, or nil.
func preallocatedSource(v *metadata.View, id string) *metapb.Volume {
	vol, _, _ := query.VolumeByID(v, id)
	for vol.GetSnapshot() {
		vol, _, _ = query.VolumeByID(v, vol.GetSource().GetVolumeId())
	}
	if !vol.Preallocated() || vol.GetDeletion() != nil {
		return nil
	}
	return vol
}

// dropDeclinedPreallocation removes an explicit "false" from a command whose level lacks the policy.
// All volumes are thin at that level.
func dropDeclinedPreallocation(c *metapb.Command) {
	for _, p := range []*metapb.Policy{c.GetCreateVolume().GetPolicy(), c.GetSetPolicy().GetChanges()} {
		if c.Level < metadata.LevelReplacement && p != nil && p.Preallocate != nil && !*p.Preallocate {
			p.Preallocate = nil
		}
	}
}

// checkReservation refuses a new or changed volume if it, or its source, then lacks the space to
// preallocate.
func (s *Service) checkReservation(v *metadata.View, vol *metapb.Volume) error {
	old, ledger := v.Volume(query.ID(vol.GetId())), s.ledger(v, s.nodes.Topology(v))
	if source := preallocatedSource(v, vol.GetSource().GetVolumeId()); old == nil && source != nil {
		if err := ledger.CheckClone(source); err != nil {
			return err
		}
	}
	more := !old.Preallocated() || vol.GetWantedSize() > old.GetWantedSize() || vol.Wanted().NeedsMoreThan(old.Wanted())
	if !vol.Preallocated() || !more {
		return nil
	}
	return ledger.Check(vol)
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
