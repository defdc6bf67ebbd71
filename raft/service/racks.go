package service

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// maxRacks limits the racks in one request.
const maxRacks = 1024

// racksOf validates the requested racks and removes duplicates.
func racksOf(racks []string) ([]string, error) {
	if len(racks) > maxRacks {
		return nil, fmt.Errorf("%w: %d racks were requested; at most %d are allowed", block.ErrTooLarge, len(racks), maxRacks)
	}
	var requested []string
	for _, rack := range racks {
		if err := metadata.ValidateRack(rack); err != nil {
			return nil, err
		}
		if !slices.Contains(requested, rack) {
			requested = append(requested, rack)
		}
	}
	return requested, nil
}

// rackFor chooses the rack of a new volume, or "" for none. It leaves other errors in the command
// for the state machine to report.
func rackFor(v *metadata.View, nodes *liveness.Tracker, c *metapb.CreateVolume, requested []string) (string, error) {
	if c.GetPolicy().Validate() != nil || block.ValidateSize(c.GetSize()) != nil {
		return "", nil
	}
	oneRack := c.GetPolicy().GetAccess() == metapb.Policy_SAME_RACK
	old := v.VolumeByName(c.GetName())
	switch {
	case old != nil && oneRack && len(requested) > 0 && !slices.Contains(requested, old.GetRack()):
		return requested[0], nil // the state machine refuses this and names both racks
	case old != nil:
		return old.GetRack(), nil
	}
	if len(requested) > 0 && !slices.ContainsFunc(requested, v.KnowsRack) {
		return "", unknownRacks(v, requested)
	}
	topology := placement.Cluster{Nodes: nodes.WithLiveness(v.Nodes()), Disks: v.Disks(), Overcommit: v.Cluster().GetOvercommit()}
	return topology.PickRack(v.ProvisionedSizes(), c.GetPolicy(), c.GetSize(), requested)
}

// unknownRacks reports that none of the requested racks exists. It wraps block.ErrNoSpace, because
// CSI expects RESOURCE_EXHAUSTED for a topology that cannot be satisfied, but it omits that error's
// text: no disk is full.
func unknownRacks(v *metadata.View, requested []string) error {
	racks := map[string]bool{}
	for _, n := range v.Nodes() {
		racks[n.GetRack()] = true
	}
	for _, c := range v.Consumers() {
		racks[c.GetRack()] = true
	}
	delete(racks, "")
	known := "no node has registered a rack yet"
	if len(racks) > 0 {
		known = "the cluster's racks are " + rackNames(slices.Sorted(maps.Keys(racks)), ", ")
	}
	return text.Error(block.ErrNoSpace, fmt.Sprintf("no such rack %s: %s", rackNames(requested, " or "), known))
}

// maxNamedRacks bounds a list of racks in a message.
const maxNamedRacks = 16

func rackNames(racks []string, separator string) string {
	var quoted []string
	for _, rack := range racks[:min(len(racks), maxNamedRacks)] {
		quoted = append(quoted, strconv.Quote(rack))
	}
	names := strings.Join(quoted, separator)
	if more := len(racks) - len(quoted); more > 0 {
		names += fmt.Sprintf(" (and %d more)", more)
	}
	return names
}
