package service

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// This file admits the calls that need space; see raft/internal/space/DESIGN.md.

// mayReserve reports whether a command may start a copy, or make a preallocated volume need more space.
func mayReserve(v *metadata.View, c *metapb.Command) bool {
	preallocated := func(id string) bool {
		vol, _, _ := query.VolumeByID(v, id) // the state machine reports an unknown volume
		return vol.Preallocated()
	}
	switch k := c.GetKind().(type) {
	case *metapb.Command_CreateVolume:
		create := k.CreateVolume
		return !create.GetSnapshot() && (create.GetPolicy().GetPreallocate() || create.GetSource() != "")
	case *metapb.Command_ResizeVolume:
		return preallocated(k.ResizeVolume.GetId())
	case *metapb.Command_SetPolicy:
		return k.SetPolicy.GetChanges().GetPreallocate() || preallocated(k.SetPolicy.GetVolumeId())
	}
	return false
}

// checkSpace refuses a new or changed volume whose copy or preallocation does not fit.
func (s *Service) checkSpace(v *metadata.View, vol *metapb.Volume) error {
	old := v.Volume(query.ID(vol.GetId()))
	if need := space.CloneNeed(v, &s.nodes.Usage, vol); old == nil && !need.None() {
		if err := s.space.Current(v).Admit(vol, need, space.Requested); err != nil {
			return err
		}
	}
	more := !old.Preallocated() || vol.GetWantedSize() > old.GetWantedSize() || vol.Wanted().NeedsMoreThan(old.Wanted())
	if !vol.Preallocated() || !more {
		return nil
	}
	return s.space.Current(v).AdmitPreallocation(vol)
}

// reclaimForClone makes room for an accepted clone. Its attempts fail until there is some.
func (s *Service) reclaimForClone(ctx context.Context, clone *metapb.Volume) {
	if need := space.CloneNeed(s.machine.View(), &s.nodes.Usage, clone); !need.None() {
		_, err := s.reclaimer.ForNeed(ctx, need)
		s.logRetry("cannot reclaim space for a clone; retrying", err)
	}
}

// attemptReported is the time between two attempts of a clone after which the disks' reports no
// longer include the failed one's copy.
const attemptReported = 4 * time.Second

// reviewClone repeats the admission of a clone whose next attempt is starting. The first one used
// reports that lag, and other volumes may have taken the space since.
func (s *Service) reviewClone(ctx context.Context, v *metadata.View, clone *metapb.Volume) error {
	need := space.CloneNeed(v, &s.nodes.Usage, clone)
	if need.None() {
		return nil
	}
	err := s.space.Current(v).Admit(clone, need, space.Accepted)
	if err == nil {
		s.reclaimForClone(ctx, clone)
	}
	return err
}

// limitToFreeSpace reduces the room for thin volumes to that for volumes of a policy.
func (s *Service) limitToFreeSpace(v *metadata.View, thin placement.Capacity, p *metapb.Policy, rack string) placement.Capacity {
	if !p.GetPreallocate() {
		return thin
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	free := s.space.Current(v).Capacity(p, rack)
	return placement.Capacity{Available: min(thin.Available, free), MaximumVolumeSize: min(thin.MaximumVolumeSize, free)}
}
