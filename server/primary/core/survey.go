package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// A survey finds the regions of an extent group that are holes on all replicas, so that scrubs, resyncs
// and migrations can skip them. See "Skipping holes" in server/primary/CHECKS.md.

// Regions is a set of the regions of one extent group, with a bitmap per extent.
type Regions [block.ExtentsPerGroup]uint64

// Survey asks replicas which regions of an extent group may hold data. It locks nothing and cannot
// fail: a replica that does not answer may have data anywhere. The result goes to Surveyed.
type Survey struct {
	Of             []*Replica
	Geometry       block.Geometry
	Offset, Length int64 // the extent group, clipped to the volume's size
	Dirty          bool  // regions with a dirty bit count as data

	into *survey
}

func (Survey) action() {}

// survey is a Survey that is under way or has ended. Its owner cancels it by forgetting it.
type survey struct {
	group    block.GroupIndex
	off, end int64
	waits    int // replicas that have not answered
	data     Regions
	// applied means that the holes have left a resync's list of regions.
	applied bool

	// For a snapshot; see Relation.
	relation   *Relation
	unverified int64   // bytes of its steps that were not found intact on all of the relation's sources
	note       *survey // the one that leaves a note for an heir
}

// groupRange returns the bytes of an extent group, clipped to the volume's size.
func (c *Core) groupRange(group block.GroupIndex) (off, end int64) {
	return int64(group) << c.groups.shift, min(c.info.Size, int64(group+1)<<c.groups.shift)
}

// startSurvey surveys an extent group on some replicas. Without any, all regions count as data.
func (c *Core) startSurvey(group block.GroupIndex, of []*Replica, dirty bool) *survey {
	off, end := c.groupRange(group)
	s := &survey{group: group, off: off, end: end}
	for n := range s.data { // the volume may grow into the regions that are not surveyed
		x := group.First() + block.ExtentIndex(n)
		if s.data[n] = ^uint64(0); len(of) > 0 && int64(x)*c.geometry.ExtentSize < end {
			s.data[n] &^= c.geometry.Regions(x, off, end-off)
		}
	}
	if len(of) == 0 || end <= off {
		return s
	}
	s.waits = len(of)
	c.actOn(Survey{Of: of, Geometry: c.geometry, Offset: off, Length: end - off, Dirty: dirty, into: s}, of...)
	return s
}

// Surveyed takes the result of a Survey from one of its replicas.
func (c *Core) Surveyed(a Survey, rep *Replica, data Regions) {
	c.actionEnded(rep)
	a.into.waits--
	if r := a.into.relation; r != nil && r.Purpose.Adopts() && rep == r.Target {
		c.sequence++ // a sync that began during the adoption does not cover it
		c.stamps.written = true
	}
	for n, regions := range data {
		a.into.data[n] |= regions
	}
}

// current lists the replicas of a set that are in sync and can be read everywhere.
func (s *replicaSet) current() []*Replica {
	return slices.DeleteFunc(slices.Clone(s.replicas), func(rep *Replica) bool { return !isCurrent(rep) })
}

// nextData returns the next step at or after off: at most RepairStep bytes that begin and end in
// regions with data. If there is none, it returns the end of the extent group twice.
func (c *Core) nextData(s *survey, off int64) (start, stop int64) {
	base, end := c.groupRange(s.group)
	size := c.geometry.RegionSize()
	start, stop = end, end
	for at := off; at < min(end, start+RepairStep); {
		n := (at - base) / size
		if at = base + (n+1)*size; s.data[n/64]>>(n%64)&1 != 0 {
			start = min(start, max(off, at-size))
			stop = min(at, end, start+RepairStep)
		}
	}
	return start, stop
}

// surveyed reports whether a resync has reached an extent group, and removed its holes from the list.
func (j *resync) surveyed(group block.GroupIndex) bool {
	return j.survey != nil && j.survey.group == group && j.survey.applied
}

// skipHoles removes the regions without data from the next extent of a resync or migration, and from
// the rest of its extent group. It returns false while it waits for the survey. Only a group with a
// wholly dirty extent is worth one. A guest's survey comes first, because copiesLater relies on it.
func (c *Core) skipHoles(rep *Replica) bool {
	j := rep.resync
	left := j.dirtyBits[j.next:]
	group := left[0].Extent.GroupOf()
	if j.survey == nil || j.survey.group != group {
		if left[0].Regions != ^uint64(0) && rep.host == nil {
			return true
		}
		// A note needs the results of all steps of the previous group.
		if rep.host != nil && j.survey != nil && j.survey.relation != nil && (j.running > 0 || c.leavingNote(j.survey)) {
			return false
		}
		j.survey = c.surveyFor(rep, group)
	}
	if j.survey.waits > 0 {
		return false
	}
	for i := 0; i < len(left) && left[i].Extent.GroupOf() == group; i++ {
		holes := left[i].Regions &^ j.survey.data[left[i].Extent-group.First()]
		left[i].Regions &^= holes
		rep.finished(block.DirtyExtent{Extent: left[i].Extent, Regions: holes})
	}
	j.survey.applied = true
	return true
}

// surveyFor surveys an extent group for a replica that resyncs, or a guest. A guest starts empty, but
// needs the dirty bits of its sources if the replicas that stay may differ from them; see mayDiffer.
func (c *Core) surveyFor(rep *Replica, group block.GroupIndex) *survey {
	set := c.groups.committed(group)
	r := Relation{Purpose: ForRebuild, Sources: set.current(), Target: rep}
	if rep.host != nil {
		if from := c.migration.from; from != nil && from.required() {
			r.Purpose = ForReplacement
		}
		off, end := c.groupRange(group)
		dirty := c.parked() > 0 || c.mayDiffer(rep, set, off, end)
		if rep.catchUp.paused && len(r.Sources) > 0 { // it is not empty, and may have missed trims
			return c.startSurvey(group, append(r.Sources, rep), dirty)
		}
		return c.startRelatedSurvey(group, r, dirty)
	}
	if j := rep.resync; len(r.Sources) > 0 && !c.whollyDirty(group, j.dirtyBits[j.next:]) {
		return c.startSurvey(group, append(r.Sources, rep), false)
	}
	return c.startRelatedSurvey(group, r, false)
}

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
