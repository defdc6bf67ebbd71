// Package lineage tells a snapshot's primary what the metadata knows of the other snapshots of its
// source. See server/primary/FAMILIES.md.
package lineage

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Sibling returns the nearest other snapshot of the same source that was taken from identical
// replicas, and has an extent group in sync on all the disks. It returns zero if there is none.
func Sibling(v *metadata.View, id block.VolumeID, run block.RunIndex, disks []block.DiskID) block.VolumeID {
	newer, older := siblings(v, id)
	for distance := range max(len(newer), len(older)) {
		for _, side := range [][]block.VolumeID{newer, older} {
			if distance < len(side) && usable(v, side[distance], run, disks) {
				return side[distance]
			}
		}
	}
	return block.VolumeID{}
}

// siblings returns the other finished snapshots of a snapshot's source, the nearest first.
func siblings(v *metadata.View, id block.VolumeID) (newer, older []block.VolumeID) {
	own := v.Volume(id).GetSource()
	for _, other := range v.Relatives(id) {
		switch vol := v.Volume(other); {
		case !vol.GetSnapshot() || vol.GetSource().GetVolumeId() != own.GetVolumeId():
		case vol.GetSource().GetTakenAt() < own.GetTakenAt():
			older = append(older, other)
		default:
			newer = append(newer, other)
		}
	}
	return newer, older
}

func usable(v *metadata.View, id block.VolumeID, run block.RunIndex, disks []block.DiskID) bool {
	vol := v.Volume(id)
	if !vol.GetSource().GetIdentical() || vol.GetCacheEpoch() != 1 {
		return false
	}
	placed := v.Run(id, run).GetDisks()
	return !slices.ContainsFunc(disks, func(d block.DiskID) bool {
		return !slices.Contains(placed, d.String()) ||
			slices.ContainsFunc(v.Members(id), func(m *metapb.Member) bool { return isOut(m) && m.GetDiskId() == d.String() })
	})
}

func isOut(m *metapb.Member) bool { return m.GetState() != metapb.Member_IN }

// SharesScrub reports whether a scrub of a snapshot may leave the shared blocks to the scheduled
// scrubs of its source and of the newer snapshots.
func SharesScrub(v *metadata.View, id block.VolumeID, scrub uint64) bool {
	vol := v.Volume(id)
	source, err := metapb.ParseVolumeID("source", vol.GetSource().GetVolumeId())
	if running := vol.GetIntegrity().GetRunning(); err != nil || running.GetId() != scrub || running.GetManual() {
		return false
	}
	owners, _ := siblings(v, id)
	if v.Volume(source) != nil {
		owners = append(owners, source)
	} else if len(owners) == 0 { // a disk may not have retired the source's image yet
		return false
	}
	return vol.GetIntegrity().GetDamage() == nil && !slices.ContainsFunc(owners, func(o block.VolumeID) bool { return !scrubsCleanly(v, o) })
}

// scrubsCleanly reports whether a volume's scrubs reach all its replicas, and it has no known damage.
func scrubsCleanly(v *metadata.View, id block.VolumeID) bool {
	vol := v.Volume(id)
	state := vol.GetIntegrity()
	return v.Checksums(vol) && state.GetDamage() == nil && state.GetPartials() == 0 && state.GetCancelledAt() == 0 &&
		!slices.ContainsFunc(v.Copies(id), isOut)
}
