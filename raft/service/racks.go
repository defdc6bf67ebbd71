package service

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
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
		return "", &unknownRackError{requested: requested, known: knownRacks(v)}
	}
	topology := placement.Cluster{Nodes: nodes.WithLiveness(v.Nodes()), Disks: v.Disks(), Overcommit: v.Cluster().GetOvercommit()}
	return topology.PickRack(v.ProvisionedSizes(), c.GetPolicy(), c.GetSize(), requested)
}

// unknownRackError reports that none of the requested racks exists. It wraps block.ErrNoSpace,
// because CSI expects RESOURCE_EXHAUSTED for a topology that cannot be satisfied, but it omits that
// error's text: no disk is full.
type unknownRackError struct{ requested, known []string }

func (e *unknownRackError) Error() string {
	known := "no node has registered a rack yet"
	if len(e.known) > 0 {
		known = "the cluster's racks are " + rackNames(e.known, ", ")
	}
	return fmt.Sprintf("no such rack %s: %s", rackNames(e.requested, " or "), known)
}

func (*unknownRackError) Unwrap() error { return block.ErrNoSpace }

// knownRacks returns the sorted racks of all storage nodes and consumers.
func knownRacks(v *metadata.View) (racks []string) {
	for _, n := range v.Nodes() {
		racks = append(racks, n.GetRack())
	}
	for _, c := range v.Consumers() {
		racks = append(racks, c.GetRack())
	}
	slices.Sort(racks)
	return slices.DeleteFunc(slices.Compact(racks), func(rack string) bool { return rack == "" })
}

// maxNamedRacks bounds a list of racks in a message.
const maxNamedRacks = 16

func rackNames(racks []string, separator string) string {
	var quoted []string
	for _, rack := range racks[:min(len(racks), maxNamedRacks)] {
		quoted = append(quoted, strconv.Quote(rack))
	}
	text := strings.Join(quoted, separator)
	if more := len(racks) - len(quoted); more > 0 {
		text += fmt.Sprintf(" (and %d more)", more)
	}
	return text
}
