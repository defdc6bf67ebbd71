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
