package space

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/internal/sumpage"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// The levels below which new work must fit.
const (
	preallocationLevel = fill.HighWater - fill.Margin
	copyLevel          = fill.Limit - fill.Margin
)

// fit returns ErrNoSpace unless a need fits beside the account's live data and reservations.
func (a *Account) fit(vol *metapb.Volume, need Need) error {
	if d, lacks := a.overfilled(need, copyLevel); d != nil {
		return fmt.Errorf("%w: it needs %s on disk %s of node %s, which would fill that beyond %.0f%%: free %s there, or enlarge the disk",
			block.ErrNoSpace, block.FormatSize(a.on(d, need.Disks)), d.GetPath(), d.GetNode(), 100*copyLevel, block.FormatSize(lacks))
	}
	if need.Unplaced <= 0 {
		return nil
	}
	p, rack := vol.Wanted(), query.RequiredRack(vol)
	first := a.view.ExtentGroupCount(query.ID(vol.GetId())) == 0
	rooms := a.rooms(p, rack, copyLevel, func(d *metapb.Disk) int64 {
		if b := a.Of(d); first && b.Capacity-b.Live < a.view.Geometry().ExtentSize { // placement skips it
			return -b.Capacity
		}
		return -a.on(d, need.Disks)
	}).WithStandIn(p, rack)
	if fits := a.largest(rooms, p, rack, ""); need.Unplaced > fits {
		return fmt.Errorf("%w: it needs %s with replicas %d, but only %s fit without filling the disks beyond %.0f%%: add disks, or free space",
			block.ErrNoSpace, block.FormatSize(need.Unplaced), p.GetReplicas(), block.FormatSize(fits), 100*copyLevel)
	}
	return nil
}

// AdmitPreallocation returns ErrNoSpace unless the whole size of a new or changed volume fits.
func (a *Account) AdmitPreallocation(vol *metapb.Volume) error {
	p, rack, old := vol.Wanted(), query.RequiredRack(vol), a.view.Volume(query.ID(vol.GetId()))
	var reserved Need
	if old.Preallocated() {
		reserved = a.Unreserved(old)
	}
	rooms := a.rooms(p, rack, preallocationLevel, func(d *metapb.Disk) int64 {
		return a.owned(vol, d.GetId()) + a.inheritable[image{vol.GetId(), d.GetId()}] + a.on(d, reserved.Disks)
	})
	if old != nil && vol.GetWantedSize() > old.GetWantedSize() {
		rooms = rooms.WithStandIn(p, rack)
	}
	if fits := a.largest(rooms, p, rack, vol.GetId()); vol.GetWantedSize() > fits {
		return fmt.Errorf("%w: %s cannot be preallocated with replicas %d: only %s fit without filling the disks beyond %.0f%%: "+
			"add disks, free space, request a smaller size or turn preallocation off",
			block.ErrNoSpace, block.FormatSize(vol.GetWantedSize()), p.GetReplicas(), block.FormatSize(fits), 100*preallocationLevel)
	}
	if old.Preallocated() {
		return nil
	}
	var need Need
	for disk, bytes := range a.Unreserved(vol).Disks {
		need.Add(disk, bytes-a.inheritable[image{vol.GetId(), disk}])
	}
	if d, lacks := a.overfilled(need, preallocationLevel); d != nil {
		return fmt.Errorf("%w: volume %q cannot be preallocated without filling disk %s of node %s beyond %.0f%%: free %s there, or drain the disk",
			block.ErrNoSpace, vol.GetName(), d.GetPath(), d.GetNode(), 100*preallocationLevel, block.FormatSize(lacks))
	}
	return nil
}

// Capacity returns the room for new preallocated volumes, in a rack unless that is empty.
func (a *Account) Capacity(p *metapb.Policy, rack string) int64 {
	return a.largest(a.rooms(p, rack, preallocationLevel, func(*metapb.Disk) int64 { return 0 }), p, rack, "")
}

// largest returns the most bytes for each replica that fit in some rooms, beside the unplaced
// reservations of all volumes but one. An extent group cannot be split among disks.
func (a *Account) largest(rooms placement.Cluster, p *metapb.Policy, rack, without string) int64 {
	replicas, best := int(p.GetReplicas()), map[string]int64{} // the largest room of each node
	for _, d := range rooms.Disks {
		if d.GetState() != metapb.Disk_FAILED {
			best[d.GetNode()] = max(best[d.GetNode()], d.GetCapacity())
		}
	}
	sizes := make([]int64, replicas)
	for _, n := range rooms.Nodes {
		if rack == "" || n.GetRack() == rack {
			sizes = append(sizes, best[n.GetName()])
		}
	}
	slices.Sort(sizes)
	fits := rooms.Capacity(a.unplaced(p, without), rack, replicas).Available
	if group := sizes[len(sizes)-replicas]; group < a.view.Geometry().GroupSize() {
		return min(fits, group/block.LockGrain*block.LockGrain)
	}
	return fits
}

// overfilled returns a disk that lacks room for its part of a need, or nil.
func (a *Account) overfilled(need Need, level float64) (disk *metapb.Disk, lacks int64) {
	for _, d := range a.topology.Disks {
		if need.Disks[d.GetId()] == 0 || d.GetLost() || d.GetState() == metapb.Disk_FAILED {
			continue
		}
		if d.GetDrained() && level == preallocationLevel { // the work continues on the next disk
			continue
		}
		if lacks = a.on(d, need.Disks) - a.room(d, level); lacks > 0 {
			return d, lacks
		}
	}
	return nil, 0
}

// room returns the bytes of data that fit on a disk with their checksums. It may be negative.
func (a *Account) room(d *metapb.Disk, level float64) int64 {
	extent, b := a.view.Geometry().ExtentSize, a.Of(d)
	sums := sumpage.PerExtent(extent) * sumpage.Size
	return int64(float64(b.Room(level)+b.Reserved)*float64(extent)/float64(extent+sums)) - b.Reserved
}

// rooms returns an input of the capacity formula in which a disk's capacity is its room below a
// level, plus a correction, and nothing is overcommitted. Like placement, it avoids the disks that
// are not ready while enough others are, unless the correction says that the volume uses them.
func (a *Account) rooms(p *metapb.Policy, rack string, level float64, correction func(*metapb.Disk) int64) placement.Cluster {
	cluster := placement.Cluster{Nodes: a.topology.Nodes, Overcommit: 1}
	enough := a.enoughNodes(p, rack, func(*metapb.Disk) bool { return true })
	for _, d := range a.topology.Disks {
		if placement.OfType(d, p) && !placement.Leaves(d) && (!enough || a.ready(d, p) || correction(d) > 0) {
			room := proto.CloneOf(d)
			room.Capacity = max(0, a.room(d, level)+correction(d))
			cluster.Disks = append(cluster.Disks, room)
		}
	}
	return cluster
}

// ready reports whether a disk is among the first choices for new extent groups of a policy.
func (a *Account) ready(d *metapb.Disk, p *metapb.Policy) bool {
	n := a.view.Node(d.GetNode())
	return a.usable[d.GetId()] && placement.OfType(d, p) && !placement.Leaves(d) && !n.GetCordoned() && !n.GetDeparture().Displaces(p)
}

// enoughNodes reports whether each replica can have its own node with a ready disk that suits. The
// rack may be empty.
func (a *Account) enoughNodes(p *metapb.Policy, rack string, suits func(*metapb.Disk) bool) bool {
	nodes := map[string]bool{}
	for _, d := range a.topology.Disks {
		if a.ready(d, p) && (rack == "" || a.view.Node(d.GetNode()).GetRack() == rack) && suits(d) {
			nodes[d.GetNode()] = true
		}
	}
	return len(nodes) >= int(p.GetReplicas())
}

// ForPlacement returns some disks as the placement of a volume's new extent groups should see
// them: with their reservations taken, and with the groups if the volume will fill those.
func (a *Account) ForPlacement(cluster placement.Cluster, vol *metapb.Volume, groups []block.GroupIndex) placement.Cluster {
	var batch int64
	for _, group := range groups {
		batch += groupBytes(a.view, vol, group)
	}
	if !vol.Preallocated() {
		batch = min(batch, a.heldBy(vol.GetId()).Unplaced)
	}
	level := fill.HighWater
	first, balance := batch > 0 && a.view.ExtentGroupCount(query.ID(vol.GetId())) == 0, a.BesideMoves
	if first { // as in its admission
		balance = a.Of
	}
	fits := func(d *metapb.Disk) bool { return balance(d).Room(level) >= batch }
	for first && level < copyLevel && !a.enoughNodes(vol.Wanted(), query.RequiredRack(vol), fits) {
		level = min(copyLevel, level+fill.Margin/2) // so that only the emptiest disks qualify
	}
	disks := make([]*metapb.Disk, len(cluster.Disks))
	for i, d := range cluster.Disks {
		b := balance(d)
		// One extent stays, so that a write is never refused for space that is still free.
		available := max(d.Available-b.Reserved-batch, min(d.Available, a.view.Geometry().ExtentSize))
		if fits(d) { // it qualifies, but after the disks that need to reclaim nothing
			available = max(available, b.Capacity-fill.Bytes(b.Capacity, fill.HighWater))
		}
		if disks[i] = d; available != d.Available {
			disks[i] = proto.CloneOf(d)
			disks[i].Available = available
		}
	}
	cluster.Disks = disks
	return cluster
}
