package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Relation is the part of a snapshot's Survey that involves its siblings. The driver may carry it
// out before it reports any replica. See server/primary/FAMILIES.md.
type Relation struct {
	Purpose Purpose
	Volume  VolumeInfo
	Sources []*Replica
	// Target adopts blocks, and keeps notes. In a drop it is a source that stays. A scrub has none.
	Target   *Replica
	Sequence block.Sequence // of the adoption
	Scrub    uint64

	// Selected is the result: the blocks that need work, with one set for each block.MaxFill bytes
	// of the extent group. It stays nil if all data does.
	Selected []block.BlockSet
}

// Purpose is the work that a Relation serves.
type Purpose uint8

// The purposes.
const (
	ForRebuild     Purpose = iota // a resync, or a migration that deletes no in-sync replica
	ForReplacement                // any other migration
	ForDrop
	ForHeir // the extent group is verified, and a sibling gets a note of that
	ForScrub
)

// Adopts reports whether the target takes the blocks that are not selected from a sibling.
func (p Purpose) Adopts() bool { return p == ForRebuild || p == ForReplacement }

// Relation returns the survey's relation, or nil.
func (a Survey) Relation() *Relation { return a.into.relation }

// Skipped returns the blocks that a check leaves out, in at most block.MaxFill bytes of its range.
func (a Check) Skipped(off, end int64) (skip block.BlockSet) {
	for at := off; a.selected != nil && at < end; at += block.FillBlock {
		if n := at - a.selectedFrom; !a.selected[n/block.MaxFill].Has(n % block.MaxFill) {
			skip.Add(at - off)
		}
	}
	return skip
}

// startRelatedSurvey is startSurvey on the replicas of a relation, which it attaches if the volume is
// a snapshot with identical replicas.
func (c *Core) startRelatedSurvey(group block.GroupIndex, r Relation, dirty bool) *survey {
	related, of := c.info.Snapshot && len(r.Sources) > 0 && c.identical(), r.Sources
	// A guest is empty, unless it has adopted blocks.
	if t := r.Target; t != nil && len(of) > 0 && !slices.Contains(of, t) && (related || t.host == nil) {
		of = append(slices.Clone(of), t)
	}
	s := c.startSurvey(group, of, dirty)
	if related && s.waits > 0 {
		if r.Volume, s.relation = c.info, &r; r.Purpose.Adopts() {
			c.sequence++
			r.Sequence = c.sequence
		}
	}
	return s
}

// selected returns Relation.Selected of a survey that has ended or is nil.
func (s *survey) selected() []block.BlockSet {
	if s == nil || s.relation == nil {
		return nil
	}
	return s.relation.Selected
}

// whollyDirty reports whether a resync's list starts with all regions of an extent group.
func (c *Core) whollyDirty(group block.GroupIndex, left []block.DirtyExtent) bool {
	_, end := c.groupRange(group)
	for x := group.First(); x <= c.geometry.Extent(end-1); x, left = x+1, left[1:] {
		if len(left) == 0 || left[0] != (block.DirtyExtent{Extent: x, Regions: ^uint64(0)}) {
			return false
		}
	}
	return true
}

// keeperOfNotes returns the source that a drop keeps with the lowest disk id, or nil.
func keeperOfNotes(sources []*Replica, leaving *Replica) (keeper *Replica) {
	for _, rep := range sources {
		if rep != leaving && (keeper == nil || rep.Disk.Compare(keeper.Disk.UUID) < 0) {
			keeper = rep
		}
	}
	return keeper
}

// following makes a repair a step in a survey, if that has a relation and covers it.
func (m *repair) following(s *survey) *repair {
	if s != nil && s.relation != nil && s.off <= m.off && m.off+m.length <= s.end {
		m.survey, m.selected, m.selectedFrom = s, s.selected(), s.off
		s.unverified += m.length
	}
	return m
}

// noteIntact records that a step has read some bytes on these sources, and found no damage.
func (m *repair) noteIntact(length int64, sources ...*Replica) {
	if s := m.survey; s != nil && sameReplicas(sources, s.relation.Sources) {
		s.unverified -= length
	}
}

func sameReplicas(a, b []*Replica) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(rep *Replica) bool { return !slices.Contains(b, rep) })
}

// intact reports whether a complete check has found nothing wrong.
func (r *CheckResult) intact() bool {
	return len(r.Findings)+len(r.Lost)+len(r.Conflicts) == 0 && !r.Unreadable && !r.SourceDamaged
}

// leavingNote leaves a note for an heir, if the steps of a survey, which have all ended, verified its
// extent group on every source. It reports whether that is under way.
func (c *Core) leavingNote(s *survey) bool {
	if s == nil || s.relation == nil {
		return false
	}
	r := s.relation
	if s.note == nil && s.unverified == 0 && (r.Purpose == ForReplacement || r.Purpose == ForDrop) &&
		c.identical() && sameReplicas(c.groups.committed(s.group).current(), r.Sources) {
		s.note = c.startRelatedSurvey(s.group, Relation{Purpose: ForHeir, Sources: r.Sources, Target: r.Target}, false)
	}
	return s.note != nil && s.note.waits > 0
}
