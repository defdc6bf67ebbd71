package service

import (
	"cmp"
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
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
	if in.GetPolicy() != nil {
		p := in.GetPolicy().WithDefaults(v.Cluster())
		if err := p.Validate(); err != nil {
			return nil, err
		}
		return capacity(v, s.limitToFreeSpace(v, capacityOf(v, p, in.GetRack()), p, in.GetRack())), nil
	}
	replicas := cmp.Or(in.GetReplicas(), v.Cluster().GetDefaultReplicas())
	if replicas > placement.MaxReplicas {
		return nil, fmt.Errorf("%w: replicas is %d; it must be 1 to %d, or 0 for the cluster's default", block.ErrInvalid, replicas, placement.MaxReplicas)
	}
	return capacity(v, v.Capacity(in.GetRack(), int(replicas))), nil
}

// capacityOf is the room for volumes of a policy that a consumer in a rack can reach.
func capacityOf(v *metadata.View, p *metapb.Policy, rack string) placement.Capacity {
	if rack != "" && !v.KnowsRack(rack) {
		return placement.Capacity{}
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	return v.CapacityFor(p, rack)
}

func capacity(v *metadata.View, c placement.Capacity) *metapb.GetCapacityResponse {
	return &metapb.GetCapacityResponse{Available: c.Available, MaximumVolumeSize: min(c.MaximumVolumeSize, maxMappedSize(v))}
}

// limitToFreeSpace reduces the room for thin volumes to that for volumes of a policy.
func (s *volumeAPI) limitToFreeSpace(v *metadata.View, thin placement.Capacity, p *metapb.Policy, rack string) placement.Capacity {
	if !p.GetPreallocate() {
		return thin
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	free := s.space.Current(v).Capacity(p, rack)
	return placement.Capacity{Available: min(thin.Available, free), MaximumVolumeSize: min(thin.MaximumVolumeSize, free)}
}
