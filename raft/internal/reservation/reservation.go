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
	p, old := vol.Wanted(), l.View.Volume(query.ID(vol.GetId()))
	free, unplaced := l.free(p, vol.GetId())
	if old != nil && vol.GetWantedSize() > old.GetWantedSize() {
		free = free.WithStandIn(p, rackOf(vol))
	}
	if fits := free.Capacity(unplaced, rackOf(vol), int(p.GetReplicas())).Available; vol.GetWantedSize() > fits {
		return fmt.Errorf("%w: %s cannot be preallocated with replicas %d: only %s fit without filling the disks beyond %.0f%%: "+
			"add disks, free space, request a smaller size or turn preallocation off",
			block.ErrNoSpace, block.FormatSize(vol.GetWantedSize()), p.GetReplicas(), block.FormatSize(fits), 100*limit)
	}
	if old.Preallocated() {
		return nil
	}
	return l.checkPlaced(vol)
}

// checkPlaced returns ErrNoSpace unless a thin volume's extent groups can be filled where they are.
func (l Ledger) checkPlaced(vol *metapb.Volume) error {
	missing, _ := l.missing(vol)
	if d, lacks := l.overfilled(vol.Wanted(), missing); d != nil {
		return fmt.Errorf("%w: volume %q cannot be preallocated without filling disk %s of node %s beyond %.0f%%: "+
			"free %s there, or drain the disk", block.ErrNoSpace, vol.GetName(), d.GetPath(), d.GetNode(), 100*limit, block.FormatSize(lacks))
	}
	return nil
}

// CheckClone returns ErrNoSpace unless a preallocated volume's disks have room to copy the blocks
// that it shares with a new clone. The leader cannot tell data from zeros, so all blocks count.
func (l Ledger) CheckClone(source *metapb.Volume) error {
	shares, _ := Shares(l.View, source)
	if d, lacks := l.overfilled(source.Wanted(), shares); d != nil {
		return fmt.Errorf("%w: preallocated volume %q must copy the blocks that it shares with a clone, "+
			"which may fill disk %s of node %s beyond %.0f%%: free %s there, or turn preallocation off for volume %q",
			block.ErrNoSpace, source.GetName(), d.GetPath(), d.GetNode(), 100*limit, block.FormatSize(lacks), source.GetName())
	}
	return nil
}

// overfilled returns a disk that lacks room for its debts plus more bytes, by disk id, or nil.
func (l Ledger) overfilled(p *metapb.Policy, more map[string]int64) (disk *metapb.Disk, lacks int64) {
	owed, _ := l.debts(p, "")
	for id, bytes := range more {
		owed[fileSystemOf(query.Disk(l.View, id))] += bytes
	}
	for _, d := range l.Topology.Disks {
		stays := !placement.Leaves(d) && d.GetState() != metapb.Disk_FAILED
		if lacks = owed[fileSystemOf(d)] - l.room(d); more[d.GetId()] > 0 && lacks > 0 && stays {
			return d, lacks
		}
	}
	return nil, 0
}

// room returns the bytes of data that fit on a disk with their checksums. It may be negative.
func (l Ledger) room(d *metapb.Disk) int64 {
	extent := l.View.Geometry().ExtentSize
	sums := sumpage.PerExtent(extent) * sumpage.Size
	return int64(float64(belowLimit(d)) * float64(extent) / float64(extent+sums))
}

// Capacity returns the room for new preallocated volumes, in a rack unless that is empty.
func (l Ledger) Capacity(p *metapb.Policy, rack string) placement.Capacity {
	free, unplaced := l.free(p, "")
	return free.Capacity(unplaced, rack, int(p.GetReplicas()))
}

// free returns the inputs of the capacity formula for thin volumes, as if one volume did not exist.
// A disk's capacity is its free space below the limit, without overcommit.
func (l Ledger) free(p *metapb.Policy, without string) (placement.Cell, placement.Promises) {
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
	return free, unplaced
}

// debts returns what all preallocated volumes but one will yet take: by file system for the
// replicas that have a disk, and as promises for the others that may compete with a policy.
func (l Ledger) debts(p *metapb.Policy, without string) (owed map[string]int64, unplaced placement.Promises) {
	owed, unplaced.Racks = map[string]int64{}, map[string]placement.Demand{}
	for vol := range l.View.Preallocated() {
		if vol.GetId() == without {
			continue
		}
		missing, rest := l.missing(vol)
		for disk, bytes := range missing {
			owed[fileSystemOf(query.Disk(l.View, disk))] += bytes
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

// missing is Shares without the bytes that the volume owns. It omits disks that have not reported.
func (l Ledger) missing(vol *metapb.Volume) (byDisk map[string]int64, unplaced int64) {
	shares, unplaced := Shares(l.View, vol)
	byDisk = map[string]int64{}
	for disk, share := range shares {
		if own, known := l.Owned(l.View, vol.GetId(), disk); known {
			byDisk[disk] = max(0, share-own)
		}
	}
	return byDisk, unplaced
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
