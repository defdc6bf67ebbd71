package service

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// hardware is what the cluster has to place new data on. Nodes that are down and disks that have
// failed count, because they have causes of their own.
type hardware struct {
	view         *metadata.View
	nodes        map[diskClass]map[string]bool // that have a disk of the class
	smallestFile int64                         // the lowest file size limit of any disk
}

// diskClass selects disks by rack and type; an empty field matches any.
type diskClass struct{ rack, diskType string }

func hardwareOf(v *metadata.View) hardware {
	h := hardware{v, map[diskClass]map[string]bool{}, block.MaxVolumeSize}
	for _, d := range v.Disks() {
		if d.GetNode() == "" || d.GetRemoved() {
			continue
		}
		h.smallestFile = min(h.smallestFile, placement.MaxFileSize(d))
		rack, diskType := v.Node(d.GetNode()).GetRack(), placement.DiskType(d)
		for _, class := range []diskClass{{}, {rack, ""}, {"", diskType}, {rack, diskType}} {
			if h.nodes[class] == nil {
				h.nodes[class] = map[string]bool{}
			}
			h.nodes[class][d.GetNode()] = true
		}
	}
	return h
}

// unplaceable returns the reason why a write to an unallocated range of a volume will not succeed,
// or nil. The planner cannot tell, because it sees only allocated data.
func (h hardware) unplaceable(vol *metapb.Volume) *metapb.Condition {
	class, replicas := diskClass{requiredRack(vol), vol.Wanted().GetDiskType()}, int(vol.Wanted().GetReplicas())
	nodes := len(h.nodes[class])
	if vol.GetSnapshot() || nodes >= replicas && vol.GetWantedSize() <= h.smallestFile {
		return nil
	}
	object := "volume " + vol.GetName()
	id, err := metapb.ParseVolumeID("volume id", vol.GetId())
	if err != nil {
		return nil
	}
	if nodes < replicas && len(h.view.Copies(id)) == 0 && !vol.GetSource().GetPending() {
		return condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("It cannot be written: it needs %s with a disk%s, and the cluster has %d.", count(replicas, "node"), class, nodes),
			"Add nodes or disks, or change the volume's policy with `gabion volume set`.")
	}
	if err := checkLastRun(h.view, id, vol.GetWantedSize()); err != nil {
		return condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("It cannot grow to %s, and is served at its present size.", block.FormatSize(vol.GetWantedSize())), fmt.Sprintf("It is %v.", err))
	}
	if err := checkFileSize(h.view, vol); err != nil {
		return condition(metapb.Condition_WARNING, object, "Writes near its end will fail, because too few disks can hold a file of its size.", fmt.Sprintf("It is %v.", err))
	}
	return nil
}

// String describes the class, to follow the word "disk".
func (c diskClass) String() (text string) {
	if c.diskType != "" {
		text = fmt.Sprintf(" of type %q", c.diskType)
	}
	if c.rack != "" {
		text += fmt.Sprintf(" in rack %q", c.rack)
	}
	return text
}

// unplaceableConditions lists the volumes that the cluster's hardware can no longer hold.
func unplaceableConditions(d *diagnosis) []*metapb.Condition {
	var list namedList
	h := hardwareOf(d.view)
	for _, vol := range d.view.Volumes(metadata.Position{}, 0) {
		if c := h.unplaceable(vol); c != nil {
			list.addVolume(d.ofVolumes(policyUnmet, ""), vol, func() *metapb.Condition { return c })
		}
	}
	return list.conditions("unplaceable volume", "Resolve the listed ones first.")
}
