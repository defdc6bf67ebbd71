package block

import (
	"cmp"
	"slices"
)

// Layout records a volume's replicas and allocation. Every replica stores it, so that the disks
// alone can tell which of them hold the volume's data; see server/primary/LAYOUT.md. A Layout is
// shared once it is built, and must not be modified.
type Layout struct {
	Volume VolumeID
	// Generation and Serial order a volume's layouts. Serial counts one primary's layouts from 1; it
	// is 0 in the layout with which a snapshot or clone is created.
	Generation Generation
	Serial     uint64
	Version    Version // a lower bound on the volume's version
	CacheEpoch CacheEpoch
	Size       int64 // bytes
	LayoutLabel

	Replicas     []LayoutReplica // in no particular order
	ExtentGroups []LayoutGroup   // the allocated extent groups, in order of Index
	Target       LayoutTarget
}

// LayoutTarget announces a migration that may be committed, unless it is zero. The disk is one of the
// layout's replicas. It may be in sync for any extent group from First to Last, although the layout's
// placements do not say so.
type LayoutTarget struct {
	Disk        DiskID
	First, Last GroupIndex
}

func (t LayoutTarget) covers(group GroupIndex) bool {
	return !t.Disk.IsZero() && t.First <= group && group <= t.Last
}

// LayoutLabel is the part of a Layout that says what the volume is, rather than where it is.
type LayoutLabel struct {
	Name      string
	Snapshot  bool
	Encrypted bool
	// Description is opaque to the data plane. The control plane re-creates the volume's metadata
	// from it. It has at most MaxLayoutDescription bytes, and may be empty.
	Description string
}

// LayoutReplica is the state of one replica, for all of the volume's extent groups on its disk.
type LayoutReplica struct {
	Disk DiskID
	In   bool // in sync
	// Resyncing means that the replica is out, but that the command to mark it in may be committed.
	Resyncing bool
	Admitted  Generation // in which it was last admitted; 0: never
}

// LayoutGroup is the placement of one extent group, on one to three of the layout's replicas.
type LayoutGroup struct {
	Index GroupIndex
	Disks []DiskID
}

// Compare returns a positive number if l is newer than o, a negative one if it is older, and 0 if
// they are the same layout. A nil layout is older than any other.
func (l *Layout) Compare(o *Layout) int {
	switch {
	case l == o:
		return 0
	case l == nil:
		return -1
	case o == nil:
		return 1
	}
	return cmp.Or(cmp.Compare(l.Generation, o.Generation), cmp.Compare(l.Serial, o.Serial))
}

// Replica returns the replica on a disk. It is the zero value, which is out, if there is none.
func (l *Layout) Replica(disk DiskID) LayoutReplica {
	if i := slices.IndexFunc(l.Replicas, func(m LayoutReplica) bool { return m.Disk == disk }); i >= 0 {
		return l.Replicas[i]
	}
	return LayoutReplica{}
}

// ExtentGroupsOn lists the extent groups that are placed on a disk, in order.
func (l *Layout) ExtentGroupsOn(disk DiskID) (groups []GroupIndex) {
	for _, r := range l.ExtentGroups {
		if slices.Contains(r.Disks, disk) {
			groups = append(groups, r.Index)
		}
	}
	return groups
}

// ForClone returns the first layout of a snapshot or clone that is taken while l is current.
func (l *Layout) ForClone(c Clone) *Layout {
	clone := &Layout{
		Volume: c.Volume, Generation: c.Generation, Version: Version(c.Generation) + 1, CacheEpoch: 1, Size: c.Size, ExtentGroups: l.ExtentGroups,
		LayoutLabel: LayoutLabel{Name: c.Name, Snapshot: c.Snapshot, Encrypted: l.Encrypted, Description: c.Description},
	}
	for _, m := range l.Replicas {
		switch {
		case !slices.ContainsFunc(l.ExtentGroups, func(r LayoutGroup) bool { return slices.Contains(r.Disks, m.Disk) }):
		case m.In:
			clone.Replicas = append(clone.Replicas, LayoutReplica{Disk: m.Disk, In: true, Admitted: c.Generation})
		default:
			clone.Replicas = append(clone.Replicas, LayoutReplica{Disk: m.Disk})
		}
	}
	return clone
}

// Evidence is what one disk's image of a volume says about its own age.
type Evidence struct {
	Disk DiskID
	// Layout is the image's layout record. It is nil if the image has none, as in format 1, or if
	// the record is damaged.
	Layout *Layout
	// Current means that every server and primary that used the image since Layout was stored has
	// maintained it. Otherwise Layout was true once, but the image may have been used without it.
	Current bool
	// Content is the generation of the image's data. It is below the sealed generation only on a
	// disk that was found to be rolled back.
	Content Generation
	// Stamp is the image's stamp. Of two in-sync replicas, the one with the lower stamp may have been
	// rolled back.
	Stamp Stamp
}

// Standing says whether a set of disks has the flushed writes of an extent group.
type Standing uint8

// The standings, from worst to best.
const (
	Missing  Standing = iota // none of the group's disks is in the set
	Unproven                 // the set has a replica, but a newer one may exist
	Proven                   // every disk of GroupProof.InSync holds every flushed write
)

// String returns "missing", "unproven" or "proven".
func (v Standing) String() string { return [...]string{"missing", "unproven", "proven"}[v] }

// GroupProof is the verdict on one allocated extent group. Groups may share their slices.
type GroupProof struct {
	Index    GroupIndex
	Standing Standing
	// InSync lists the disks of the set that are in sync by the newest layout and have the highest
	// stamp among those. Stale lists the group's other disks in the set, which may lack flushed
	// writes. Both have the best disk first.
	InSync, Stale []DiskID
	// Needs lists the disks that prevent a proof, because they are absent, rolled back or without
	// a current record. It is empty exactly if the group is Proven.
	Needs []DiskID
}

// Proof says what a set of disks proves about a volume.
type Proof struct {
	// Layout is the newest record in the set. If it is nil, nothing is known about any range.
	Layout       *Layout
	ExtentGroups []GroupProof // one for each of Layout.ExtentGroups
	// Complete means that every group is Proven, that no other group has a flushed write, and that
	// none lies beyond Layout.Size. Otherwise the ranges outside ExtentGroups are of unproven age too.
	Complete bool
}

// Prove decides which disks hold every flushed write of a volume, from its images on a set of
// disks, one for each disk. The newest record in the set need not be the newest that was written,
// so a group is proven only if the set has every disk that could have carried on without the rest.
// server/primary/LAYOUT.md has the argument and its limits.
//
// Prove judges age, not damage: the caller must still check an extent's record and its checksums.
func Prove(found []Evidence) Proof {
	if len(found) == 0 {
		return Proof{}
	}
	found = slices.Clone(found)
	slices.SortFunc(found, func(a, b Evidence) int {
		return cmp.Or(cmp.Compare(b.Content, a.Content), cmp.Compare(b.Stamp, a.Stamp), b.Layout.Compare(a.Layout), a.Disk.Compare(b.Disk.UUID))
	})
	l := slices.MaxFunc(found, func(a, b Evidence) int { return a.Layout.Compare(b.Layout) }).Layout
	if l == nil {
		return Proof{}
	}
	p := Proof{Layout: l, ExtentGroups: make([]GroupProof, len(l.ExtentGroups)), Complete: len(l.ExtentGroups) > 0}
	p.Complete = p.Complete && !slices.ContainsFunc(found, l.contradictedBy)
	for i, r := range l.ExtentGroups {
		if i > 0 && slices.Equal(r.Disks, l.ExtentGroups[i-1].Disks) && l.Target.covers(r.Index) == l.Target.covers(l.ExtentGroups[i-1].Index) {
			p.ExtentGroups[i] = p.ExtentGroups[i-1]
			p.ExtentGroups[i].Index = r.Index
			continue
		}
		p.ExtentGroups[i] = proveGroup(l, r, found)
		p.Complete = p.Complete && p.ExtentGroups[i].Standing == Proven
	}
	return p
}

// contradictedBy reports whether an in-sync replica knows of an extent group that l lacks, although l
// is newer. Then l comes from metadata that was restored from a backup, without a recovery.
func (l *Layout) contradictedBy(e Evidence) bool {
	m := l.Replica(e.Disk)
	return m.In && e.Content >= m.Admitted && e.Layout != nil && slices.ContainsFunc(e.Layout.ExtentGroups, func(r LayoutGroup) bool {
		_, ok := slices.BinarySearchFunc(l.ExtentGroups, r.Index, func(o LayoutGroup, i GroupIndex) int { return cmp.Compare(o.Index, i) })
		return !ok
	})
}

// proveGroup judges one extent group of the newest layout. found has the best disk first.
func proveGroup(l *Layout, r LayoutGroup, found []Evidence) GroupProof {
	p := GroupProof{Index: r.Index}
	inSync := func(e Evidence) bool {
		m := l.Replica(e.Disk)
		return slices.Contains(r.Disks, e.Disk) && m.In && e.Content >= m.Admitted
	}
	var newest Stamp
	for _, e := range found {
		if inSync(e) {
			newest = max(newest, e.Stamp)
		}
	}
	for _, e := range found {
		switch {
		case !slices.Contains(r.Disks, e.Disk):
		case inSync(e) && e.Stamp == newest:
			p.InSync = append(p.InSync, e.Disk)
		default:
			p.Stale = append(p.Stale, e.Disk)
		}
	}
	for _, d := range r.Disks {
		if m := l.Replica(d); (m.In || m.Resyncing) && !testifies(m, found) {
			p.Needs = append(p.Needs, d)
		}
	}
	if to := l.Target.Disk; l.Target.covers(r.Index) && !slices.Contains(p.Needs, to) && !testifies(l.Replica(to), found) {
		p.Needs = append(p.Needs, to)
	}
	if len(p.InSync)+len(p.Needs) == 0 { // no primary writes such a layout
		p.Needs = r.Disks
	}
	switch {
	case len(p.Needs) == 0:
		p.Standing = Proven
	case len(p.InSync)+len(p.Stale) > 0:
		p.Standing = Unproven
	}
	return p
}

// testifies reports whether a replica is in the set, and would have a newer record if it had
// acknowledged a write under a newer layout.
func testifies(m LayoutReplica, found []Evidence) bool {
	return slices.ContainsFunc(found, func(e Evidence) bool {
		return e.Disk == m.Disk && e.Layout != nil && e.Current && (!m.In || e.Content >= m.Admitted)
	})
}
