package metadata

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ServesResync reports whether a snapshot is the newest one of its source on a disk that has missed a
// later one. That disk then copies only the differences from it; see "References" in
// server/primary/FAMILIES.md.
func (v *View) ServesResync(id block.VolumeID) bool {
	s := v.lookup(id)
	if !s.GetSnapshot() || s.pending() {
		return false
	}
	newer := slices.DeleteFunc(v.wholeFamily(s), func(o *volume) bool {
		return !o.Snapshot || o.pending() || o.Source.VolumeId != s.Source.VolumeId || o.takenAt() <= s.takenAt()
	})
	return slices.ContainsFunc(s.records, func(m *metapb.Replica) bool {
		has := func(o *volume) bool { return o.hasDataOn(v.number(m.DiskId)) && !o.record(m.DiskId).Missed() }
		missed := func(o *volume) bool { return o.hasDataOn(v.number(m.DiskId)) && o.record(m.DiskId).Missed() }
		return v.diskOf(m).GetState() != metapb.Disk_FAILED && has(s) && slices.ContainsFunc(newer, missed) && !slices.ContainsFunc(newer, has)
	})
}

// keepForResync releases expired snapshots in place of their deletion, if one of them serves a resync.
// They are a group, or a single snapshot.
func (d *draft) keepForResync(expired []*volume) (kept bool) {
	if !d.level.reclaimsSnapshots() || !slices.ContainsFunc(expired, d.keptForResync) {
		return false
	}
	for _, s := range expired {
		next := s.annotated()
		next.Released = true
		d.store(next)
	}
	return true
}

// keptForResync reports whether an expired snapshot stays. The snapshots of a deleted volume have had
// their grace period.
func (v *View) keptForResync(s *volume) bool { return v.sourceVolume(s) != nil && v.ServesResync(s.id) }
