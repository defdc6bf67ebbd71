package controller

import (
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// racksOf returns the racks that a volume must be reachable from, in order of preference. It skips
// terms without the rack key, which come from nodes with another version or key set. If no term
// names a rack, any rack is acceptable, unless the volume must be confined to one.
func racksOf(r *csispec.TopologyRequirement, access metapb.Policy_Access) ([]string, error) {
	requisite, preferred := segments(r.GetRequisite()), segments(r.GetPreferred())
	var racks []string
	for _, rack := range slices.Concat(preferred, requisite) {
		if !slices.Contains(racks, rack) && (len(requisite) == 0 || slices.Contains(requisite, rack)) {
			racks = append(racks, rack)
		}
	}
	if slices.Contains(racks, "") {
		return nil, fmt.Errorf("%w: the topology segment %s is empty", block.ErrInvalid, driver.TopologyRack)
	}
	if len(racks) == 0 && access == metapb.Policy_SAME_RACK && len(r.GetRequisite())+len(r.GetPreferred()) > 0 {
		return nil, fmt.Errorf("%w: the volume must be in one rack (access: rack), but no requested topology has the key %s: "+
			"check that those nodes have a rack label, and that the node plugin is running on them", block.ErrNoSpace, driver.TopologyRack)
	}
	return racks, nil
}

func segments(terms []*csispec.Topology) (racks []string) {
	for _, t := range terms {
		if rack, ok := t.GetSegments()[driver.TopologyRack]; ok {
			racks = append(racks, rack)
		}
	}
	return racks
}

// topologyOf returns the topology that can reach a volume; nil means everywhere.
func topologyOf(v *metapb.Volume) []*csispec.Topology {
	if v.Wanted().GetAccess() != metapb.Policy_SAME_RACK || v.GetRack() == "" {
		return nil
	}
	return []*csispec.Topology{{Segments: map[string]string{driver.TopologyRack: v.GetRack()}}}
}
