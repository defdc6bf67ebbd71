package service

import (
	"cmp"
	"context"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// GetCapacity implements the API. A volume of the reported maximum size can be created immediately.
// See raft/placement/DESIGN.md for the formula and the meaning of the rack.
func (s *volumeAPI) GetCapacity(ctx context.Context, in *metapb.GetCapacityRequest) (*metapb.GetCapacityResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	p := cmp.Or(in.GetPolicy(), &metapb.Policy{Replicas: in.GetReplicas()}).WithDefaults(v.Cluster())
	if err := p.Validate(); err != nil {
		return nil, err
	}
	c := s.capacityOf(v, p, in.GetRack())
	return &metapb.GetCapacityResponse{Available: c.Available, MaximumVolumeSize: min(c.MaximumVolumeSize, maxMappedSize(v))}, nil
}

// capacityOf is the room for volumes of a policy that a consumer in a rack can reach.
func (s *volumeAPI) capacityOf(v *metadata.View, p *metapb.Policy, rack string) placement.Capacity {
	if rack != "" && !v.KnowsRack(rack) {
		return placement.Capacity{}
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	thin := v.CapacityFor(p, rack)
	if !p.GetPreallocate() {
		return thin
	}
	free := s.space.Current(v).Capacity(p, rack)
	return placement.Capacity{Available: min(thin.Available, free), MaximumVolumeSize: min(thin.MaximumVolumeSize, free)}
}
