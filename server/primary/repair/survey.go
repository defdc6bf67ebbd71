package repair

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// surveyEntries limits the descriptors that a survey asks for at a time.
const surveyEntries = 4096

// FindData carries out a Survey on one replica. It relies on Replica.Status, which reports a hole only
// where the checksums expect zeros. After an error, the rest of the range counts as data: the repairs
// that visit it deal with the cause.
func FindData(ctx context.Context, a core.Survey, g block.Generation, m replicaio.Replica) (data core.Regions) {
	first, region, end := a.Geometry.Extent(a.Offset), a.Geometry.RegionSize(), a.Offset+a.Length
	add := func(from, to int64) {
		for x := a.Geometry.Extent(from); x <= a.Geometry.Extent(to-1); x++ {
			data[x-first] |= a.Geometry.Regions(x, from, to-from)
		}
	}
	if r := a.Relation(); r != nil && (r.Selected != nil || r.Purpose == core.ForHeir) {
		for n, set := range r.Selected {
			off := a.Offset + int64(n)*block.MaxFill
			for start, stop := range set.Spans(block.MaxFill) { // as one step
				add(off+start, off+stop)
			}
		}
		return data
	}
	var list []block.Status
	for off := a.Offset; off < end; {
		var err error
		if list, err = m.Status(list[:0], off, end-off, surveyEntries); err != nil || len(list) == 0 {
			add(off, end)
			break
		}
		for _, s := range list {
			if s.Length <= 0 || s.Length > end-off {
				add(a.Offset, end)
				return data
			}
			if !s.Hole {
				add(off, off+s.Length)
			}
			off += s.Length
		}
		if !list[len(list)-1].Hole { // the rest of that region makes no difference
			off = (off + region - 1) / region * region
		}
	}
	if !a.Dirty {
		return data
	}
	dirtyBits, err := m.DirtyExtents(ctx, g)
	if err != nil {
		add(a.Offset, end)
	}
	for _, d := range dirtyBits {
		if d.Extent.GroupOf() == first.GroupOf() {
			data[d.Extent-first] |= d.Regions
		}
	}
	return data
}

const (
	// maxRelationAttempts limits how often a relation starts over because its sibling has changed.
	maxRelationAttempts = 8
	// The bytes that one call covers. An adoption may have to copy them in one step.
	compareStep, adoptStep = 64 << 20, 16 << 20
)

// Lineage knows how snapshots are related, so that they can be copied and scrubbed
// by their differences; see server/primary/FAMILIES.md. Its methods do not block, and may use outdated metadata.
type Lineage interface {
	// Sibling returns the nearest other snapshot of the same source that was taken from identical
	// replicas, and has an extent group in sync on all the disks. It returns zero if there is none.
	Sibling(id block.VolumeID, group block.GroupIndex, disks []block.DiskID) block.VolumeID
	// SharesScrub reports whether a scrub may leave the shared blocks to the scrubs of other volumes.
	SharesScrub(id block.VolumeID, scrub uint64) bool
}

// RelationDriver schedules the calls of a relation. Call and ReadGroupMap pass their result to then,
// at once or later.
type RelationDriver interface {
	Lineage
	Call(rep *core.Replica, do func(context.Context) error, then func(error))
	ReadGroupMap(id block.VolumeID, group block.GroupIndex, then func(core.Map, error))
}

// relating carries out a core.Relation, one call at a time.
type relating struct {
	*core.Relation
	driver     RelationDriver
	survey     core.Survey
	group      block.GroupIndex
	generation block.Generation
	done       func()

	attempts int
	sibling  core.Map // as the attempt began
	blocks   []block.BlockSet
}

// comparison is one kind of call on one replica, for the whole extent group.
type comparison struct {
	kind block.ComparisonKind
	on   *core.Replica
}

// Relate carries out the part of a Survey that precedes FindData, and then calls done. It cannot
// fail: FindData then finds all data.
func Relate(a core.Survey, g block.Generation, driver RelationDriver, done func()) {
	r := &relating{Relation: a.Relation(), driver: driver, survey: a, group: a.Geometry.ExtentGroup(a.Offset), generation: g, done: done}
	switch {
	case r.Relation == nil || len(r.Sources) > len(block.Comparison{}.Verified):
		done()
	case r.Purpose != core.ForScrub:
		r.attempt()
	case driver.SharesScrub(r.Volume.ID, r.Scrub):
		r.compare(onEach(block.AddOwn, r.Sources), r.selectOwn)
	default:
		done()
	}
}

func onEach(kind block.ComparisonKind, replicas []*core.Replica) (list []comparison) {
	for _, rep := range replicas {
		list = append(list, comparison{kind, rep})
	}
	return list
}

// selectOwn leaves a plain image to FindData, because that owns even its holes.
func (r *relating) selectOwn(ok bool) {
	var own int64
	for _, set := range r.blocks {
		own += set.Bytes()
	}
	if ok && own < r.survey.Length {
		r.Selected = r.blocks
	}
	r.done()
}

// attempt compares with a sibling, between two reads of its map.
func (r *relating) attempt() {
	id := r.chooseSibling()
	if r.attempts++; id.IsZero() || r.attempts > maxRelationAttempts {
		r.done()
		return
	}
	r.driver.ReadGroupMap(id, r.group, func(m core.Map, err error) {
		r.sibling = m
		if calls := r.plan(); err == nil && len(calls) > 0 {
			r.compare(calls, r.confirm)
		} else {
			r.done()
		}
	})
}

func (r *relating) chooseSibling() (id block.VolumeID) {
	nearestOn := func(replicas ...*core.Replica) block.VolumeID {
		return r.driver.Sibling(r.Volume.ID, r.group, sortedDisks(replicas))
	}
	switch r.Purpose {
	case core.ForHeir:
		return nearestOn(r.Sources...)
	case core.ForRebuild:
		for n := 0; n < len(r.Sources) && id.IsZero(); n++ {
			id = nearestOn(r.Sources[n], r.Target)
		}
		return id
	}
	return nearestOn(r.Target)
}

func sortedDisks(replicas []*core.Replica) (disks []block.DiskID) {
	for _, rep := range replicas {
		disks = append(disks, rep.Disk)
	}
	slices.SortFunc(disks, func(a, b block.DiskID) int { return a.Compare(b.UUID) })
	return disks
}

// plan returns the comparisons of an attempt, or none if the sibling is unfit.
func (r *relating) plan() []comparison {
	own, other := &r.Volume, &r.sibling.Volume
	if other.CacheEpoch != 1 || own.CacheEpoch != 1 && r.Purpose != core.ForRebuild ||
		other.Checksums != own.Checksums || other.Unchecked != own.Unchecked || other.Size < r.survey.Offset+r.survey.Length {
		return nil
	}
	sources := slices.DeleteFunc(slices.Clone(r.Sources), func(rep *core.Replica) bool { return !r.siblingOn(rep).In })
	switch {
	case r.Purpose == core.ForHeir && len(sources) == len(r.Sources):
		return onEach(block.AddDifferences, sources)
	case !r.siblingOn(r.Target).In:
	case r.Purpose == core.ForRebuild && len(sources) > 0:
		return append(onEach(block.AddDifferences, sources), comparison{block.AdoptRest, r.Target})
	case r.Purpose == core.ForReplacement:
		return []comparison{{block.AddNoted, r.Target}, {block.AdoptRest, r.Target}}
	case r.Purpose == core.ForDrop:
		return []comparison{{block.AddNoted, r.Target}}
	}
	return nil
}

// siblingOn returns the sibling's record on a replica's disk, or zero if its group is not there.
func (r *relating) siblingOn(rep *core.Replica) core.ReplicaRecord {
	n := slices.IndexFunc(r.sibling.Replicas, func(m core.ReplicaRecord) bool { return m.Disk == rep.Disk })
	if n < 0 || !slices.ContainsFunc(r.sibling.ExtentGroups, func(group core.ExtentGroup) bool {
		return group.Index == r.group && slices.Contains(group.Disks, rep.Disk)
	}) {
		return core.ReplicaRecord{}
	}
	return r.sibling.Replicas[n]
}

// confirm uses the comparisons if the sibling has not changed meanwhile.
func (r *relating) confirm(ok bool) {
	r.driver.ReadGroupMap(r.sibling.Volume.ID, r.group, func(m core.Map, err error) {
		switch {
		case err != nil || m.Volume.Version != r.sibling.Volume.Version:
			if ok && err == nil && len(m.Move.ExtentGroups) < len(r.sibling.Move.ExtentGroups) {
				r.attempts = 0 // it is moving its other groups, which will end
			}
			r.attempt()
		case !ok:
			r.done()
		case r.Purpose == core.ForHeir:
			r.call([]comparison{{block.LeaveNote, r.Target}}, 0, func(bool) { r.done() })
		default:
			r.Selected = r.blocks
			r.done()
		}
	})
}

// compare collects the blocks of some comparisons, in order.
func (r *relating) compare(list []comparison, then func(ok bool)) {
	r.blocks = make([]block.BlockSet, (r.survey.Length+block.MaxFill-1)/block.MaxFill)
	r.call(list, 0, then)
}

// call continues the first comparison at a position in the group, and then runs the others.
func (r *relating) call(list []comparison, at int64, then func(ok bool)) {
	if at == r.survey.Length {
		list, at = list[1:], 0
	}
	if len(list) == 0 {
		then(true)
		return
	}
	replica := list[0].on.Handle
	q := r.request(list[0], at)
	blocks := r.blocks[at/block.MaxFill : (at+q.Length+block.MaxFill-1)/block.MaxFill]
	r.driver.Call(list[0].on, func(ctx context.Context) error { return replica.Compare(ctx, q, blocks) }, func(err error) {
		if err != nil {
			then(false)
		} else {
			r.call(list, at+q.Length, then)
		}
	})
}

func (r *relating) request(c comparison, at int64) block.Comparison {
	sibling := r.siblingOn(c.on)
	q := block.Comparison{
		Kind: c.kind, Generation: r.generation, Sequence: r.Sequence, Offset: r.survey.Offset + at, Length: min(compareStep, r.survey.Length-at),
		Sibling: r.sibling.Volume.ID, Admitted: sibling.Admitted, Stamp: sibling.Stamp,
	}
	if c.kind == block.AdoptRest {
		q.Length = min(q.Length, adoptStep)
	}
	copy(q.Verified[:], sortedDisks(r.Sources))
	return q
}
