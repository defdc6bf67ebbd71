package metadata

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// ServesResync reports whether a snapshot is the newest one of its source on a disk that has missed a
// later one. That disk then copies only the differences from it; see "References" in
// server/primary/FAMILIES.md. An earlier feature level could not reclaim a snapshot that is kept for this.
func (v *View) ServesResync(id block.VolumeID) bool {
	s := v.lookup(id)
	if v.level < LevelSpace || !s.GetSnapshot() {
		return false
	}
	newer := slices.DeleteFunc(v.wholeFamily(s), func(o *volume) bool {
		return !o.Snapshot || o.pending() || o.Source.VolumeId != s.Source.VolumeId || o.takenAt() <= s.takenAt()
	})
	return slices.ContainsFunc(s.members, func(m *metapb.Member) bool {
		has := func(o *volume) bool { return o.hasDataOn(v.number(m.DiskId)) && !o.member(m.DiskId).Missed() }
		missed := func(o *volume) bool { return o.hasDataOn(v.number(m.DiskId)) && o.member(m.DiskId).Missed() }
		return v.diskOf(m).GetState() != metapb.Disk_FAILED && has(s) && slices.ContainsFunc(newer, missed) && !slices.ContainsFunc(newer, has)
	})
}

// outlivesSchedule reports whether a snapshot has expired, and is kept only for a resync.
func (v *View) outlivesSchedule(s *volume) bool {
	last := v.lookupText(v.sourceVolume(s).GetSchedules().GetSnapshot().GetLast().GetSnapshotId())
	// The first condition spares a healthy cluster the others, which scan the family.
	return slices.ContainsFunc(last.members, isOut) && v.hasExpired(s, 0) && v.ServesResync(s.id)
}
