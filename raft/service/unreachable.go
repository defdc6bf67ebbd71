package service

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// A detached volume is usually closed, so no primary marks its replicas out when a disk dies. The
// leader reports such volumes from what it knows of the disks.

func (s *Service) unreachable(v *metadata.View, d *metapb.Disk) bool {
	return s.nodes.failed(v, d.GetId()) || !s.nodes.lately(d.GetNode())
}

// degradedVolumes yields the volumes with a replica that is out, then the detached ones with a
// replica that is unreachable.
func (s *Service) degradedVolumes(v *metadata.View) iter.Seq[*metapb.Volume] {
	return func(yield func(*metapb.Volume) bool) {
		seen := map[string]bool{}
		for vol := range v.Degraded() {
			if seen[vol.GetId()] = true; !yield(vol) {
				return
			}
		}
		contents := v.Contents(func(d *metapb.Disk) bool { return s.unreachable(v, d) })
		for _, disk := range slices.Sorted(maps.Keys(contents)) {
			for _, id := range contents[disk].Volumes {
				vol := v.Volume(id)
				if seen[vol.GetId()] || vol.GetRecovery() != nil || len(v.Attachments(id)) > 0 {
					continue
				}
				if seen[vol.GetId()] = true; !yield(vol) {
					return
				}
			}
		}
	}
}

// unreachableReplicas is the condition of a detached volume whose replicas are all in sync, if
// some of them cannot be reached.
func (s *Service) unreachableReplicas(v *metadata.View, vol *metapb.Volume, id block.VolumeID) []*metapb.Condition {
	var disks []string
	for _, m := range v.Copies(id) {
		if s.unreachable(v, diskOf(v, m.GetDiskId())) {
			disks = append(disks, "disk "+m.GetDiskId())
		}
	}
	if disks == nil || len(v.Attachments(id)) > 0 {
		return nil
	}
	object, where := "volume "+vol.GetName(), strings.Join(disks, " and ")
	if s.blocked(v, id) {
		return []*metapb.Condition{condition(metapb.Condition_ERROR, object,
			fmt.Sprintf("Part of it has no reachable replica: %s cannot be reached.", where), "Bring the disk or its server back.")}
	}
	return []*metapb.Condition{condition(metapb.Condition_WARNING, object,
		fmt.Sprintf("It is degraded: %s cannot be reached.", where),
		"Bring the disk or its server back. Otherwise the replica is rebuilt on another server after --rebuild-after.")}
}
