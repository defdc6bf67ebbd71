// Package lineage tells a snapshot's primary what the metadata knows of the other snapshots of its
// source. See server/primary/FAMILIES.md.
package lineage

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Sibling returns the nearest other snapshot of the same source that was taken from identical
// replicas, and has an extent group in sync on all the disks. It returns zero if there is none, or if
// the family has recorded damage: the snapshot may then have the last good copy of a shared block.
func Sibling(v *metadata.View, id block.VolumeID, group block.GroupIndex, disks []block.DiskID) block.VolumeID {
	relatives := v.Relatives(id)
	if damaged(v.Volume(id)) || slices.ContainsFunc(relatives, func(o block.VolumeID) bool { return damaged(v.Volume(o)) }) {
		return block.VolumeID{}
	}
	newer, older := siblings(v, id, relatives)
	for distance := range max(len(newer), len(older)) {
		for _, side := range [][]block.VolumeID{newer, older} {
			if distance < len(side) && usable(v, side[distance], group, disks) {
				return side[distance]
			}
		}
	}
	return block.VolumeID{}
}

// siblings returns those relatives of a snapshot that are snapshots of its source, the nearest first.
func siblings(v *metadata.View, id block.VolumeID, relatives []block.VolumeID) (newer, older []block.VolumeID) {
	own := v.Volume(id).GetSource()
	for _, other := range relatives {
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

func usable(v *metadata.View, id block.VolumeID, group block.GroupIndex, disks []block.DiskID) bool {
	vol := v.Volume(id)
	if !vol.GetSource().GetIdentical() || vol.GetCacheEpoch() != 1 {
		return false
	}
	placed := v.ExtentGroup(id, group).GetDisks()
	return !slices.ContainsFunc(disks, func(d block.DiskID) bool {
		return !slices.Contains(placed, d.String()) ||
			slices.ContainsFunc(v.ReplicaRecords(id), func(m *metapb.Replica) bool { return isOut(m) && m.GetDiskId() == d.String() })
	})
}

func isOut(m *metapb.Replica) bool { return m.GetState() != metapb.Replica_IN }

// SharesScrub reports whether a scrub of a snapshot may leave the shared blocks to the scheduled
// scrubs of its source and of the newer snapshots.
func SharesScrub(v *metadata.View, id block.VolumeID, scrub uint64) bool {
	vol := v.Volume(id)
	source, err := metapb.ParseVolumeID("source", vol.GetSource().GetVolumeId())
	if running := vol.GetIntegrity().GetRunning(); err != nil || running.GetId() != scrub || running.GetManual() {
		return false
	}
	relatives := v.Relatives(id)
	// A disk may not have retired the image of a deleted source yet.
	if newer, _ := siblings(v, id, relatives); len(newer) == 0 && v.Volume(source) == nil || damaged(vol) {
		return false
	}
	return !slices.ContainsFunc(relatives, func(other block.VolumeID) bool {
		o := v.Volume(other)
		mayOwn := other == source || o.GetSnapshot() && o.GetSource().GetTakenAt() >= vol.GetSource().GetTakenAt()
		return mayOwn && !scrubsCleanly(v, other, vol.GetIntegrity().GetLast().GetStartedAt())
	})
}

func damaged(vol *metapb.Volume) bool { return vol.GetIntegrity().GetDamage() != nil }

// scrubsCleanly reports whether a volume's scrubs have kept up since a time, reach all its replicas,
// and leave no damage. Only a proven repair also reaches the older snapshots.
func scrubsCleanly(v *metadata.View, id block.VolumeID, since int64) bool {
	vol := v.Volume(id)
	state := vol.GetIntegrity()
	keepsUp := max(vol.GetCreatedAt(), state.GetLast().GetFinishedAt(), state.GetRunning().GetStartedAt()) >= since
	return keepsUp && vol.GetPolicy().WantsChecksums() && !damaged(vol) && state.GetLast().GetRepaired() == state.GetLast().GetProven() &&
		state.GetPartials() == 0 && state.GetCancelledAt() == 0 && !slices.ContainsFunc(v.Replicas(id), isOut)
}
