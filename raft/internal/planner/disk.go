package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Fill levels, as fractions of a disk's capacity. placement.HighWater lies between the last two.
const (
	lowWater = fill.LowWater                // relief aims for it, and targets that stay below it are preferred
	ceiling  = fill.HighWater - fill.Margin // relief and balance fill no target beyond it
	brim     = fill.Limit                   // urgent moves, drains and rebuilds stop short of the state FULL
)

// A disk takes part in maxTransfers at once, or in maxSmallTransfers within smallBytes in total.
const (
	maxTransfers      = 4
	maxSmallTransfers = 64
	smallBytes        = 256 << 20
)

// disk is a disk during a round.
type disk struct {
	*metapb.Disk
	*fileSystem
	class
	number    int               // position in the order of ids
	reachable bool              // its node is up and it has not failed
	cordoned  bool              // its node is
	departure *metapb.Departure // of its node
	pool      *pool             // nil: it takes no data
	families  []*family         // that have a share on it
}

// class is the part of a disk's eligibility that it has in common with many others.
type class struct {
	rack, diskType string
	reflink        bool
}

// fileSystem is the space of one file system, in bytes.
type fileSystem struct {
	disks             []*disk
	capacity, used    int64
	full              bool  // it reports the state FULL, or refuses a write
	freeing           bool  // it is deleting reclaimed data
	reclaimable       int64 // the part of used that yields to necessary moves
	reservedForOthers int64 // reserved for other work than moves
	firm              int64 // the part of reservedForOthers that no move may take
	firmLeaving       int64 // the part of firm that moves away with its volumes

	arriving  int64 // planned, in flight or recently copied; used may include some
	committed int64 // the part of arriving that is in flight, and that used cannot include yet
	leaving   int64 // planned, in flight or recently moved away; used may exclude some
	contested bool  // this round has started a transfer to it
	reserved  bool  // a job waits for room here, so lower priorities must not take it

	transfers        int // active, to or from it
	transferBytes    int64
	snapshotRebuilds int // the transfers that rebuild only snapshots
}

// level returns the bytes that fill the space to a fraction.
func (s *fileSystem) level(fraction float64) int64 { return fill.Bytes(s.capacity, fraction) }

func (s *fileSystem) fraction(n int64) float64 { return float64(n) / float64(max(s.capacity, 1)) }

// most and least bound the usage once all transfers have finished and been reported. Live data
// never leaves for the sake of reclaimable data, so least omits that.
func (s *fileSystem) most() int64  { return s.used + s.arriving }
func (s *fileSystem) least() int64 { return s.used - s.leaving - s.reclaimable }

// room is the number of bytes that certainly fit below a fill level.
func (s *fileSystem) room(limit float64) int64 {
	if s.full {
		return -1
	}
	return s.unpromised(limit) - s.most()
}

// futureRoom is the number of bytes that may fit once the reports show all moves.
func (s *fileSystem) futureRoom(limit float64) int64 {
	return s.unpromised(limit) - s.used + s.leaving - s.committed
}

// unpromised is like level, without reserved space. Moves that may fill a disk to the brim come
// before preallocations and resyncs.
func (s *fileSystem) unpromised(limit float64) int64 {
	if limit >= brim {
		return s.level(limit) - s.firm
	}
	return s.level(limit) - s.reservedForOthers
}

func (s *fileSystem) aboveHighWater() bool {
	return s.full || s.used-s.reclaimable > s.level(placement.HighWater)
}

func (s *fileSystem) hasSlot(j *job, size int64) bool {
	ahead := s.transfers
	if j.reason == metapb.Move_REBUILD && !j.yields() {
		ahead -= s.snapshotRebuilds // their primaries make them yield
	}
	return s.transfers < maxSmallTransfers && (ahead < maxTransfers || s.transferBytes+size <= smallBytes)
}

// expect accounts for arriving bytes, and keeps the pools in order.
func (s *fileSystem) expect(size int64) {
	for _, d := range s.disks {
		if p := d.pool; p != nil {
			i, _ := slices.BinarySearchFunc(p.disks, d, emptierFirst)
			p.disks = slices.Delete(p.disks, i, i+1)
		}
	}
	s.arriving += size
	for _, d := range s.disks {
		if d.pool != nil {
			d.pool.insert(d)
		}
	}
}

// pool holds the disks of one class that take data.
type pool struct {
	class
	disks []*disk // sorted by emptierFirst
}

func (p *pool) insert(d *disk) {
	i, _ := slices.BinarySearchFunc(p.disks, d, emptierFirst)
	p.disks, d.pool = slices.Insert(p.disks, i, d), p
}

func emptierFirst(a, b *disk) int {
	return cmp.Or(cmp.Compare(a.fraction(a.most()), b.fraction(b.most())), a.number-b.number)
}

func fullerFirst(a, b *disk) int {
	return cmp.Or(cmp.Compare(b.fraction(b.least()), a.fraction(a.least())), a.number-b.number)
}

// id returns the disk's id, or "" for the missing end of a move that adds or drops a replica.
func (d *disk) id() string {
	if d == nil {
		return ""
	}
	return d.Id
}

func (r *round) loadDisks() {
	nodes := make(map[string]*metapb.Node, len(r.Cluster.Nodes))
	for _, n := range r.Cluster.Nodes {
		nodes[n.Name] = n
	}
	type name struct{ node, id string }
	spaces := map[name]*fileSystem{}
	byID := func(a, b *metapb.Disk) int { return cmp.Compare(a.Id, b.Id) }
	for _, reported := range slices.SortedFunc(slices.Values(r.Cluster.Disks), byID) {
		d, node := r.disk(reported.Id), nodes[reported.Node]
		d.Disk, d.class = reported, class{node.GetRack(), placement.DiskType(reported), reported.Reflink}
		d.reachable = node.GetUp() && d.State != metapb.Disk_FAILED && d.Impairment != metapb.Disk_HUNG
		d.cordoned, d.departure, r.types[d.diskType] = node.GetCordoned(), node.GetDeparture(), true
		if key := (name{d.Node, d.FileSystem}); d.reachable && key.id != "" {
			d.fileSystem = cmp.Or(spaces[key], d.fileSystem)
			spaces[key] = d.fileSystem
		}
		d.disks = append(d.disks, d)
		d.capacity, d.used = max(d.capacity, d.Capacity), max(d.used, d.Capacity-d.Available)
		if r.Balance != nil {
			b := r.Balance(reported)
			d.reclaimable, d.reservedForOthers, d.firm, d.freeing = b.Reclaimable, b.Reserved, b.Firm, r.Freeing(reported)
			r.anyReclaimable = r.anyReclaimable || b.Reclaimable > 0
		}
		d.full = d.full || d.State == metapb.Disk_FULL
		if node != nil && !d.Drained && d.departure.GetStage() != metapb.Departure_GONE {
			r.addRack("", d.rack)
			r.addRack(d.diskType, d.rack)
		}
	}
}

// disk returns the disk with an id, or nil for "". A disk that the cluster lacks is unreachable.
func (r *round) disk(id string) *disk {
	d := r.diskByID[id]
	if d == nil && id != "" {
		d = &disk{Disk: &metapb.Disk{Id: id}, fileSystem: new(fileSystem), number: len(r.disks)}
		r.disks, r.diskByID[id] = append(r.disks, d), d
	}
	return d
}

func (r *round) addRack(diskType, rack string) {
	if r.racks[diskType] == nil {
		r.racks[diskType] = map[string]bool{}
	}
	r.racks[diskType][rack] = true
}

// buildPools pools the disks that take data. Afterwards only expect may change their order.
func (r *round) buildPools() {
	pools := map[class]*pool{}
	for _, d := range r.disks {
		if !d.reachable || d.cordoned || d.Impaired() || placement.Leaves(d.Disk) || d.capacity == 0 {
			continue
		}
		if pools[d.class] == nil {
			pools[d.class] = &pool{class: d.class}
			r.pools = append(r.pools, pools[d.class])
		}
		pools[d.class].insert(d)
		r.disksOfNode[d.Node] = append(r.disksOfNode[d.Node], d)
	}
}
