package inventory

import (
	"cmp"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// group is the decision about one extent group.
type group struct {
	index   block.GroupIndex
	disks   []block.DiskID            // where the base places it
	sources []block.DiskID            // whose content it keeps; none: it is lost
	fate    metapb.DoubtfulRange_Fate // unspecified: the sources have every flushed write
}

// chooseSources decides about every extent group that the base places or that an image has written.
func (a *assessor) chooseSources() {
	inSync := a.inSync()
	placed := map[uint32]bool{}
	for i, r := range a.base.ExtentGroups {
		placed[uint32(r.Index)] = true
		proven := a.trusted || a.recorded() && a.proof.ExtentGroups[i].Standing == block.Proven
		a.groups = append(a.groups, a.assessGroup(r, inSync, proven))
	}
	complete := a.proof.Complete && !slices.ContainsFunc(a.groups, func(g group) bool { return g.fate == metapb.DoubtfulRange_STALE })
	for _, r := range a.later.ExtentGroups {
		if !placed[uint32(r.Index)] && !complete { // otherwise it has no flushed write
			placed[uint32(r.Index)] = true
			a.groups = append(a.groups, a.assessGroup(r, nil, false))
		}
	}
	// A replica refuses to open while it has written groups that the metadata lacks.
	extra := map[uint32]bool{}
	for _, img := range a.usable {
		for _, index := range img.Written {
			if !placed[index] && (inSync[img.Disk] || !complete) {
				extra[index] = true
			}
		}
	}
	for index := range maps.Keys(extra) {
		r := block.LayoutGroup{Index: block.GroupIndex(index)}
		for _, img := range a.usable {
			if has(img.Written, r.Index) && inSync[img.Disk] && len(r.Disks) < placement.MaxReplicas {
				r.Disks = append(r.Disks, img.Disk)
			}
		}
		a.groups = append(a.groups, a.assessGroup(r, inSync, complete))
	}
	slices.SortFunc(a.groups, func(x, y group) int { return cmp.Compare(x.index, y.index) })
}

// inSync returns the disks that the base marks in, and whose images are not rolled back.
func (a *assessor) inSync() map[block.DiskID]bool {
	in := map[block.DiskID]bool{}
	for _, m := range a.base.Replicas {
		img := a.byDisk[m.Disk]
		in[m.Disk] = m.In && img != nil && img.Content >= m.Admitted && !a.lacksStamp(img)
	}
	return in
}

// lacksStamp reports whether an image is older than a stamp that the stale metadata has for it. An
// image of a later generation may have replaced the stamped one, as in a revert.
func (a *assessor) lacksStamp(img *Image) bool {
	return uint64(img.Content) <= a.volume.Recovery.GetGeneration() &&
		slices.ContainsFunc(a.replicas, func(m *metapb.Replica) bool { return query.DiskID(m.DiskId) == img.Disk && uint64(img.Stamp) < m.Stamp })
}

// assessGroup chooses a group's in-sync replicas or, if it has none, the newest of its other ones.
func (a *assessor) assessGroup(r block.LayoutGroup, inSync map[block.DiskID]bool, proven bool) group {
	g := group{index: r.Index, disks: r.Disks}
	written := func(img *Image) bool { return has(img.Written, r.Index) }
	// Without a record, only data on another disk shows that a group has left this one.
	mustBeWritten := !a.recorded() && !a.trusted && slices.ContainsFunc(a.usable, written)
	for _, d := range r.Disks {
		switch img := a.byDisk[d]; {
		case img == nil:
			proven = proven && (a.recorded() || !a.base.Replica(d).In)
		case inSync[d] && !has(img.Absent, r.Index) && (written(img) || !mustBeWritten):
			g.sources = append(g.sources, d)
		}
	}
	g.sources = a.lastStamped(g.sources)
	best := slices.IndexFunc(a.usable, written)
	switch {
	case len(g.sources) == 0 && best < 0:
		g.fate = metapb.DoubtfulRange_LOST
	case len(g.sources) == 0:
		g.sources, g.fate = []block.DiskID{a.usable[best].Disk}, metapb.DoubtfulRange_STALE
	case a.superseded(g):
		g.fate = metapb.DoubtfulRange_STALE
	case !proven:
		g.fate = metapb.DoubtfulRange_UNPROVEN
		if !a.recorded() && best >= 0 { // an older replica missed a takeover, or the group has moved
			newest := a.usable[best]
			g.sources = slices.DeleteFunc(g.sources, func(d block.DiskID) bool { return a.byDisk[d].Content < newest.Content })
			if len(g.sources) == 0 {
				g.sources = []block.DiskID{newest.Disk}
			}
		}
	}
	return g
}

// lastStamped keeps the disks with the highest stamp. The others may have been rolled back.
func (a *assessor) lastStamped(disks []block.DiskID) []block.DiskID {
	var highest block.Stamp
	for _, d := range disks {
		highest = max(highest, a.byDisk[d].Stamp)
	}
	return slices.DeleteFunc(disks, func(d block.DiskID) bool { return a.byDisk[d].Stamp < highest })
}

// superseded reports whether metadata that is newer than the record has a group in sync only on
// other disks than its sources.
func (a *assessor) superseded(g group) bool {
	groups := a.later.ExtentGroups
	i, found := slices.BinarySearchFunc(groups, g.index, func(r block.LayoutGroup, index block.GroupIndex) int { return cmp.Compare(r.Index, index) })
	return found && !slices.ContainsFunc(groups[i].Disks, func(d block.DiskID) bool { return a.later.Replica(d).In && slices.Contains(g.sources, d) })
}

// placementOf returns a group's disks. A replica is in or out for all its groups, so a disk that is
// a source of other groups must give up this one unless it is a source of it too.
func (g group) placementOf(in map[block.DiskID]bool) (disks [placement.MaxReplicas]block.DiskID) {
	kept := slices.DeleteFunc(slices.Clone(g.disks), func(d block.DiskID) bool { return in[d] && !slices.Contains(g.sources, d) })
	if !slices.Contains(kept, g.sources[0]) {
		kept = slices.Insert(kept, 0, g.sources[0])
	}
	copy(disks[:], kept)
	return disks
}

// place returns the replicas and the placement of the recovered volume. If it is unproven, the dirty
// bits may not cover the differences between its replicas.
func (a *assessor) place(unproven bool) (replicas []*metapb.RecoveryCommand_Replica, placements []*metapb.RecoveryCommand_Placement) {
	in, chosen := map[block.DiskID]bool{}, map[block.DiskID]bool{}
	for _, g := range a.groups {
		for _, d := range g.sources {
			in[d], chosen[d] = true, chosen[d] || g.fate == metapb.DoubtfulRange_STALE
		}
	}
	records, where := map[block.DiskID]bool{}, map[uint32][]block.DiskID{}
	sets := map[[placement.MaxReplicas]block.DiskID]*metapb.RecoveryCommand_Placement{}
	for _, g := range a.groups {
		if len(g.sources) == 0 {
			continue
		}
		disks := g.placementOf(in)
		if sets[disks] == nil {
			sets[disks] = &metapb.RecoveryCommand_Placement{}
			placements = append(placements, sets[disks])
			for _, d := range disks {
				if !d.IsZero() {
					records[d], sets[disks].Disks = true, append(sets[disks].Disks, d.String())
				}
			}
		}
		sets[disks].ExtentGroups, where[uint32(g.index)] = append(sets[disks].ExtentGroups, uint32(g.index)), disks[:]
	}
	leftover := a.leftovers(where)
	maps.Copy(records, leftover)
	for _, d := range sortedDisks(records) {
		r := &metapb.RecoveryCommand_Replica{DiskId: d.String(), In: in[d], Chosen: chosen[d], Leftover: leftover[d]}
		m, img := a.base.Replica(d), a.byDisk[d]
		if in[d] {
			r.Admitted = uint64(img.Content)
		} else if r.Distrusted = unproven || img == nil || m.In || m.Disk.IsZero() || a.lacksStamp(img); !r.Distrusted {
			r.Admitted = uint64(m.Admitted)
		}
		replicas = append(replicas, r)
	}
	return replicas, placements
}

// leftovers returns the disks that must delete extent groups, given the disks of each group. It
// omits a disk with data in a group that is not allocated, since no primary would accept that disk.
func (a *assessor) leftovers(where map[uint32][]block.DiskID) map[block.DiskID]bool {
	disks := map[block.DiskID]bool{}
	if len(where) == 0 {
		return disks
	}
	for _, img := range a.all {
		moved := slices.ContainsFunc(img.Written, func(index uint32) bool { return !slices.Contains(where[index], img.Disk) })
		unknown := slices.ContainsFunc(img.Written, func(index uint32) bool { return where[index] == nil })
		if discarded := a.byDisk[img.Disk] == nil; discarded || moved && !unknown {
			disks[img.Disk] = true
		}
	}
	for _, g := range a.groups {
		for _, d := range g.disks {
			if now := where[uint32(g.index)]; now != nil && !slices.Contains(now, d) {
				disks[d] = true
			}
		}
	}
	return disks
}
