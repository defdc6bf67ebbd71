package placement

import (
	"cmp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// candidate is a disk that the volume's policy allows, while a request is answered.
type candidate struct {
	id, node, rack string
	diskType       string
	fileSystem     string // the disk's id if unknown
	hash           uint64 // of its id
	capacity       float64
	available      float64
	load           float64 // used space and expected growth, as a fraction of capacity
	standing       standing

	room           bool // it can allocate an extent group
	aboveHighWater bool
	up             bool // its node is up, and the primary can write to it
	hasRecord      bool // it has a replica record, with or without extent groups
	holds          bool // it is in one of the volume's replica sets
	out            bool // it is marked out
	serving        bool // it is up and, if it has a replica record, admitted by the current primary
}

// standing ranks how soon a disk could take a replica; lower is better.
type standing int

const (
	ready       standing = iota
	behind               // its node is up, but it is marked out or not admitted
	unreachable          // its node is down, or the disk is hung or unreachable
	cordoned             // or slow or flapping; like the following ones, still better than blocking writes
	leaving              // draining or lost, or its node is about to stop
	missed               // cordoned or leaving, and its node is down
)

func (d *candidate) share() float64 { return d.available / d.capacity }

// placer is the cluster as one request sees it.
type placer struct {
	q     Request
	rack  string // the only rack allowed, if not empty
	near  string // rack of q.Near
	nodes map[string]*metapb.Node
	up    map[string]bool       // nodes that are up, with a disk that is not failed; true: one has room
	down  map[string]bool       // the other nodes, likewise
	disks []*candidate          // with room, by id
	full  []*candidate          // without room, by id
	byID  map[string]*candidate // both

	limited bool // a disk cannot hold a file of q.FileSize
}

func (c Cluster) placer(q Request) *placer {
	p := &placer{q: q, nodes: map[string]*metapb.Node{}, up: map[string]bool{}, down: map[string]bool{}, byID: map[string]*candidate{}}
	for _, n := range c.Nodes {
		p.nodes[n.Name] = n
	}
	p.near = p.nodes[q.Near].GetRack()
	if q.Policy.GetAccess() == metapb.Policy_SAME_RACK {
		p.rack = cmp.Or(q.Rack, p.near)
	}
	growth := map[string]int64{} // by file system
	for _, d := range c.Disks {
		growth[fileSystemOf(d)] += q.Growth[d.Id]
	}
	holds := map[string]bool{}
	for _, id := range slices.Concat(q.Sets...) {
		holds[id] = true
	}
	var all []*candidate
	for _, d := range c.Disks {
		n := p.nodes[d.Node]
		if n == nil || d.State == metapb.Disk_FAILED || p.rack != "" && n.Rack != p.rack || !OfType(d, q.Policy) {
			continue
		}
		disk := p.candidate(n, d, growth[fileSystemOf(d)])
		if holds[d.Id] { // on a small disk, an extent can exceed the space above the high-water mark
			disk.holds, disk.room = true, disk.room || d.Available > 0 && !disk.aboveHighWater
		}
		if q.FileSize > MaxFileSize(d) {
			disk.room, p.limited = false, true
		} else {
			all, p.byID[d.Id] = append(all, disk), disk
		}
		if n.Up {
			p.up[n.Name] = p.up[n.Name] || disk.room
		} else {
			p.down[n.Name] = p.down[n.Name] || disk.room
		}
	}
	slices.SortFunc(all, func(a, b *candidate) int { return strings.Compare(a.id, b.id) })
	p.disks = filter(all, func(d *candidate) bool { return d.room })
	p.full = filter(all, func(d *candidate) bool { return !d.room })
	return p
}

func fileSystemOf(d *metapb.Disk) string { return cmp.Or(d.FileSystem, d.Id) }

func (p *placer) candidate(n *metapb.Node, d *metapb.Disk, growth int64) *candidate {
	up := n.Up && (!d.Stalled() || d.Impairment == metapb.Disk_UNREACHABLE && n.Name == p.q.Near)
	c := &candidate{
		id: d.Id, node: n.Name, rack: n.Rack, diskType: DiskType(d), fileSystem: fileSystemOf(d), hash: mixString(d.Id),
		capacity: float64(max(d.Capacity, 1)), available: float64(max(d.Available, 1)),
		room:           d.State == metapb.Disk_ONLINE && d.Capacity > 0 && d.Available >= max(p.q.ExtentSize, 1),
		aboveHighWater: AboveHighWater(d), up: up, serving: up,
	}
	c.load = 1 - c.share() + float64(growth+ExpectedGrowth(p.q.Size, d))/c.capacity
	if i := slices.IndexFunc(p.q.Replicas, func(m *metapb.Replica) bool { return m.DiskId == d.Id }); i >= 0 {
		m := p.q.Replicas[i]
		c.hasRecord, c.out = true, m.State != metapb.Replica_IN
		if c.out || m.AdmittedGeneration != p.q.Generation {
			c.standing, c.serving = behind, false
		}
	}
	leaves := Leaves(d) || n.Departure.Displaces(p.q.Policy)
	switch {
	case (leaves || n.Cordoned) && !up:
		c.standing = missed
	case leaves:
		c.standing = leaving
	case n.Cordoned, up && d.Impaired():
		c.standing = cordoned
	case !up:
		c.standing = unreachable
	}
	return c
}

// ExpectedGrowth is the space that placement expects a replica to take on a disk in future, given
// the bytes that it may still write. Few thin volumes fill up, so only a quarter counts.
func ExpectedGrowth(unwritten int64, d *metapb.Disk) int64 {
	return min(max(unwritten, 0), d.GetCapacity()) / 4
}

func isUp(d *candidate) bool        { return d.up }
func holdsGroups(d *candidate) bool { return d.holds }

func onNode(set []*candidate, node string) bool {
	return slices.ContainsFunc(set, func(d *candidate) bool { return d.node == node })
}

// freeShares is the sum of the disks' free fractions.
func freeShares(set []*candidate) (sum float64) {
	for _, d := range set {
		sum += d.share()
	}
	return sum
}

func filter(disks []*candidate, keep func(*candidate) bool) []*candidate {
	var kept []*candidate
	for _, d := range disks {
		if keep(d) {
			kept = append(kept, d)
		}
	}
	return kept
}

// prefer is like filter, but returns all disks if none qualifies.
func prefer(disks []*candidate, keep func(*candidate) bool) []*candidate {
	if kept := filter(disks, keep); len(kept) > 0 {
		return kept
	}
	return disks
}
