package metadata

import (
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Layout says where a volume's data is. Its messages belong to the View and must not be modified.
type Layout struct {
	ID, Family block.VolumeID
	Volume     *metapb.Volume
	Grant      *metapb.Grant
	Move       *metapb.Move      // paused or not; nil: none
	Replicas   []*metapb.Replica // by disk id, without the derived flags; some may hold no data
	Sets       []ReplicaSet      // in order of their first extent groups
}

// ReplicaSet is the extent groups of one volume that are on the same disks.
type ReplicaSet struct {
	Disks        []string // ids, in the order that the first group has them
	ExtentGroups []uint32 // ascending
}

// Layouts yields the layouts of all volumes that have data, by id, except pending clones and
// volumes that a recovery keeps closed. Callers may keep them.
func (v *View) Layouts() iter.Seq[Layout] {
	return func(yield func(Layout) bool) {
		ids := make([]string, len(v.numbered)+1)
		for d := range values(v.disks) {
			ids[d.number] = d.Id
		}
		diskID := func(n diskNumber) string { return ids[n] }
		for vol := range values(v.volumes) {
			if vol.extentGroups.Len() > 0 && !vol.pending() && !vol.closed() && !yield(v.layout(vol, diskID)) {
				return
			}
		}
	}
}

// Layout returns the layout of one volume, or the zero Layout if it is not live.
func (v *View) Layout(id block.VolumeID) Layout {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return Layout{}
	}
	return v.layout(vol, func(n diskNumber) string { return v.Disk(v.numbered[n-1]).Id })
}

// Intact reports whether a volume has no replica that is out, and every extent group has as many
// replicas as the policy asks for. If so, it returns the sorted ids of the disks that hold its
// data. It is much cheaper than Layout.
func (v *View) Intact(id block.VolumeID) (disks []string, intact bool) {
	vol, ok := v.volumes.Get(id)
	if !ok || slices.ContainsFunc(vol.records, func(m *metapb.Replica) bool { return isOut(m) && vol.hasDataOn(v.number(m.DiskId)) }) {
		return nil, false
	}
	wanted := int(vol.Wanted().GetReplicas())
	for r := range values(vol.extentGroups) {
		if r.count() != wanted {
			return nil, false
		}
	}
	for n := range vol.extentGroups.perDisk {
		disks = append(disks, v.Disk(v.numbered[n-1]).Id)
	}
	slices.Sort(disks)
	return disks, true
}

func (v *View) layout(vol *volume, diskID func(diskNumber) string) Layout {
	l := Layout{ID: vol.id, Family: v.family(vol), Volume: vol.Volume, Grant: vol.grant, Move: vol.ordered(), Replicas: vol.records}
	positions := map[replicas]int{}
	for index, r := range entries(vol.extentGroups) {
		sorted := r
		slices.Sort(sorted[:])
		i, seen := positions[sorted]
		if !seen {
			disks := make([]string, r.count())
			for j := range disks {
				disks[j] = diskID(r[j])
			}
			i = len(l.Sets)
			positions[sorted], l.Sets = i, append(l.Sets, ReplicaSet{Disks: disks})
		}
		l.Sets[i].ExtentGroups = append(l.Sets[i].ExtentGroups, uint32(index))
	}
	return l
}
