// Package reservation accounts for the space that preallocated volumes will take but have not taken
// yet. It is pure. See server/image/PREALLOCATION.md.
package reservation

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/base/sumpage"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// limit is the part of a disk that preallocated volumes may fill. It leaves a margin to the points at
// which their work stops: 88% for unsharing, and placement.HighWater for new extent groups.
const limit = 0.85

// Tight reports whether a disk is so full that preallocation has stopped, or soon will.
func Tight(d *metapb.Disk) bool { return placement.AboveHighWater(d) || belowLimit(d) < 0 }

func belowLimit(d *metapb.Disk) int64 {
	return int64(limit*float64(d.GetCapacity())) - (d.GetCapacity() - d.GetAvailable())
}

// Ledger is the leader's knowledge at one moment.
type Ledger struct {
	View     *metadata.View
	Topology placement.Cell // with the disks' latest reports
	// Owned returns the unshared bytes of a volume on a disk, if the disk has reported its images.
	Owned func(v *metadata.View, volume, disk string) (bytes int64, known bool)
}

// Shares returns the bytes of a volume's extent groups by disk id, and the bytes of those that are
// on no disk yet.
func Shares(v *metadata.View, vol *metapb.Volume) (byDisk map[string]int64, unplaced int64) {
	byDisk, unplaced = map[string]int64{}, vol.GetWantedSize()
	for run := range v.Runs(query.ID(vol.GetId())) {
		size := runBytes(v, vol, block.RunIndex(run.GetIndex()))
		unplaced -= size
		for _, disk := range run.GetDisks() {
			byDisk[disk] += size
		}
	}
	return byDisk, unplaced
}

func runBytes(v *metadata.View, vol *metapb.Volume, run block.RunIndex) int64 {
	size := v.Geometry().RunSize()
	return min(size, vol.GetWantedSize()-int64(run)*size)
}

// Check returns ErrNoSpace unless a new or changed volume fits beside all others.
func (l Ledger) Check(vol *metapb.Volume) error {
	p := vol.Wanted()
	fits := l.capacity(p, rackOf(vol), vol.GetId()).Available
	if vol.GetWantedSize() <= fits {
		return nil
	}
	return fmt.Errorf("%w: %s cannot be preallocated with replicas %d: only %s fit without filling the disks beyond %.0f%%: "+
		"add disks, free space, request a smaller size or turn preallocation off",
		block.ErrNoSpace, block.FormatSize(vol.GetWantedSize()), p.GetReplicas(), block.FormatSize(fits), 100*limit)
}

// CheckClone returns ErrNoSpace unless a preallocated volume's disks have room to copy the blocks
// that it shares with a new clone. The leader cannot tell data from zeros, so all blocks count.
func (l Ledger) CheckClone(source *metapb.Volume) error {
	owed, _ := l.debts(source.Wanted(), "")
	shares, _ := Shares(l.View, source)
	for disk, share := range shares {
		owed[fileSystemOf(query.Disk(l.View, disk))] += share
	}
	for _, d := range l.Topology.Disks {
		if lacks := owed[fileSystemOf(d)] - l.room(d); shares[d.GetId()] > 0 && lacks > 0 && !placement.Leaves(d) {
			return fmt.Errorf("%w: preallocated volume %q must copy the blocks that it shares with a clone, "+
				"which may fill disk %s of node %s beyond %.0f%%: free %s there, or turn preallocation off for volume %q",
				block.ErrNoSpace, source.GetName(), d.GetPath(), d.GetNode(), 100*limit, block.FormatSize(lacks), source.GetName())
		}
	}
	return nil
}

// room returns the bytes of data that fit on a disk with their checksums. It may be negative.
func (l Ledger) room(d *metapb.Disk) int64 {
	extent := l.View.Geometry().ExtentSize
	sums := sumpage.PerExtent(extent) * sumpage.Size
	return int64(float64(belowLimit(d)) * float64(extent) / float64(extent+sums))
}

// Capacity returns the room for new preallocated volumes, in a rack unless that is empty.
func (l Ledger) Capacity(p *metapb.Policy, rack string) placement.Capacity {
	return l.capacity(p, rack, "")
}

// capacity is Capacity as if one volume did not exist. It applies the formula for thin volumes to
// the free space below the limit, without overcommit.
func (l Ledger) capacity(p *metapb.Policy, rack, without string) placement.Capacity {
	owed, unplaced := l.debts(p, without)
	free := placement.Cell{Nodes: l.Topology.Nodes, Overcommit: 1}
	for _, d := range l.Topology.Disks {
		if !placement.OfType(d, p) || placement.Leaves(d) {
			continue
		}
		own, _ := l.Owned(l.View, without, d.GetId())
		d = proto.CloneOf(d)
		d.Capacity = max(0, l.room(d)-owed[fileSystemOf(d)]+own)
		free.Disks = append(free.Disks, d)
	}
	return free.Capacity(unplaced, rack, int(p.GetReplicas()))
}

// debts returns what all preallocated volumes but one will yet take: by file system for the
// replicas that have a disk, and as promises for the others that may compete with a policy.
func (l Ledger) debts(p *metapb.Policy, without string) (owed map[string]int64, unplaced placement.Promises) {
	owed, unplaced.Racks = map[string]int64{}, map[string]placement.Demand{}
	for vol := range l.View.Preallocated() {
		if vol.GetId() == without {
			continue
		}
		shares, rest := Shares(l.View, vol)
		for disk, share := range shares {
			if own, known := l.Owned(l.View, vol.GetId(), disk); known {
				owed[fileSystemOf(query.Disk(l.View, disk))] += max(0, share-own)
			}
		}
		theirs, ours := vol.Wanted().GetDiskType(), p.GetDiskType()
		switch rack, replicas := rackOf(vol), vol.Wanted().GetReplicas(); {
		case theirs != "" && ours != "" && theirs != ours:
		case rack == "":
			unplaced.Free[replicas] += rest
		default:
			demand := unplaced.Racks[rack]
			demand[replicas] += rest
			unplaced.Racks[rack] = demand
		}
	}
	return owed, unplaced
}

// After returns the topology in which each disk has paid its debts and taken some more extent groups
// of a volume. Placement then avoids the disks that they would fill. A disk keeps room for one
// extent, so that a write is never refused for space that is still free.
func (l Ledger) After(vol *metapb.Volume, runs []block.RunIndex) placement.Cell {
	var batch int64
	for _, run := range runs {
		batch += runBytes(l.View, vol, run)
	}
	owed, _ := l.debts(vol.Wanted(), "")
	after := l.Topology
	after.Disks = nil
	for _, d := range l.Topology.Disks {
		d = proto.CloneOf(d)
		d.Available = max(d.Available-owed[fileSystemOf(d)]-batch, min(d.Available, l.View.Geometry().ExtentSize))
		after.Disks = append(after.Disks, d)
	}
	return after
}

func fileSystemOf(d *metapb.Disk) string { return cmp.Or(d.GetFileSystem(), d.GetId()) }

// rackOf returns the rack that must hold all replicas of a volume, or "".
func rackOf(vol *metapb.Volume) string {
	if vol.Wanted().GetAccess() == metapb.Policy_SAME_RACK {
		return vol.GetRack()
	}
	return ""
}
