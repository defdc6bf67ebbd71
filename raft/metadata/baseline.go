package metadata

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file decides since which snapshots a volume's replicas record their changes. See "Baselines" in
// server/replica/CHANGES.md.

const (
	// BaselineLevel is the feature level from which the snapshots of backups have baselines.
	BaselineLevel = 13
	// scheduledSeries is the series of a volume's scheduled backups.
	scheduledSeries = "schedule"
	// maxBaselines bounds the memory of the change records, which have a bitmap for each baseline.
	maxBaselines = 4
)

// joinSeries makes a pending snapshot that is not stored yet one of a series of backups.
func (d *draft) joinSeries(s *volume, series string) {
	if d.rules >= BaselineLevel && s.Snapshot && series != "" {
		s.Source.Baseline = &metapb.Baseline{Series: series, SnapshotId: s.Id}
	}
}

// adoptBaseline gives a source the baseline of a snapshot whose backup is finished. The version stays,
// because a primary learns of baselines with the next snapshot.
func (d *draft) adoptBaseline(s *volume) {
	if !s.ServesAsBaseline() {
		return
	}
	b, source := s.Source.Baseline, d.lookupText(s.Source.VolumeId)
	if source.Volume == nil {
		return
	}
	next := source.annotated()
	others := slices.DeleteFunc(next.Baselines, func(old *metapb.Baseline) bool { return old.Series == b.Series })
	next.Baselines = append(others[max(0, len(others)+1-maxBaselines):], proto.CloneOf(b))
	d.store(next)
}

// baselinesFor returns the snapshot ids of the baselines that a source must keep when it takes a
// pending snapshot. Those of unfinished backups may yet be adopted.
func (v *View) baselinesFor(source, made *volume) (ids []string) {
	if made.GetSource().GetBaseline() == nil {
		return nil
	}
	for _, b := range source.Baselines {
		ids = append(ids, b.SnapshotId)
	}
	for _, s := range v.snapshotsOf(source) {
		if s.Source.Baseline != nil && !s.Released {
			ids = append(ids, s.Id)
		}
	}
	return ids
}

// AwaitsUpload reports whether a disk has missed the snapshot of a running backup. That snapshot will soon
// be deleted, so the replica is not worth a copy of the whole volume.
func (v *View) AwaitsUpload(id block.VolumeID, disk string) bool {
	s := v.lookup(id)
	return s.GetSource().GetBaseline() != nil && s.record(disk).Missed() && (len(s.lastingUsers()) > 0 || v.backingUp(s))
}
