// Package space is the cluster's one account of disk space. It divides each disk into live,
// reserved, reclaimable and free space, admits work that needs some, and chooses the data that
// yields to it. It is pure. See DESIGN.md.
package space

import (
	"cmp"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Balance divides the capacity of a file system, in bytes.
type Balance struct {
	Capacity, Live, Reserved, Reclaimable int64
	// Firm is the part of Reserved that not even a rebuild may take, because its work would fail:
	// that of clones, reverts and loads. A preallocation or a resync only waits.
	Firm int64
}

// Room returns the bytes that fit below a mark once all reclaimable data has yielded. It may be
// negative.
func (b Balance) Room(mark float64) int64 { return fill.Bytes(b.Capacity, mark) - b.Live - b.Reserved }

// Shown returns four parts that add up to the capacity. Reservations take free space first, and
// then reclaimable space.
func (b Balance) Shown() *metapb.Space {
	reserved := min(b.Reserved, b.Capacity-b.Live)
	rest := b.Capacity - b.Live - reserved
	reclaimable := min(b.Reclaimable, rest)
	return &metapb.Space{Live: b.Live, Reserved: reserved, Reclaimable: reclaimable, Free: rest - reclaimable}
}

// Pending is what only the leader's memory knows.
type Pending struct {
	Needs map[string]Need // of loads and reverts, by volume id
	// Freeing has the disks that are deleting reclaimed data, by id, each with the bytes that it
	// will still free.
	Freeing map[string]int64
}

// Account is the leader's knowledge of space at one moment. It is immutable.
type Account struct {
	*Survey
	topology placement.Cluster
	held     []reservation
	freeing  map[fileSystem]int64
}

// New returns the account of a cluster whose disks have their latest reports in topology.
func New(s *Survey, topology placement.Cluster, p Pending) *Account {
	a := &Account{Survey: s, topology: topology, freeing: map[fileSystem]int64{}}
	for id, need := range p.Needs {
		if vol := s.view.Volume(query.ID(id)); vol != nil {
			a.held = append(a.held, reservation{vol, need, forCopy})
		}
	}
	for id, bytes := range p.Freeing {
		a.freeing[s.fileSystems[id]] += bytes
	}
	return a
}

// Disk returns a disk with its latest report, or nil.
func (a *Account) Disk(id string) *metapb.Disk {
	for _, d := range a.topology.Disks {
		if d.GetId() == id {
			return d
		}
	}
	return nil
}

// Disks returns all disks with their latest reports.
func (a *Account) Disks() []*metapb.Disk { return a.topology.Disks }

// Of returns the balance of a disk's file system. d must have its latest report.
func (a *Account) Of(d *metapb.Disk) Balance {
	fs := a.fileSystems[d.GetId()]
	b := Balance{Capacity: d.GetCapacity(), Reclaimable: min(a.reclaimable[fs]+a.freeing[fs], Used(d))}
	b.Live = Used(d) - b.Reclaimable
	reserved := a.reserved[fs]
	b.Firm = reserved[forCopy]
	for _, r := range a.held {
		b.Firm += a.on(d, r.Disks)
	}
	b.Reserved = b.Firm + a.forReplicas(fs) + reserved[forMove]
	return b
}

// BesideMoves is like Of, without the reservations of moves. The planner counts those itself.
func (a *Account) BesideMoves(d *metapb.Disk) Balance {
	b := a.Of(d)
	b.Reserved -= a.reserved[a.fileSystems[d.GetId()]][forMove]
	return b
}

// Certain is like Of, without the reservations of which the disk may report a part as used.
func (a *Account) Certain(d *metapb.Disk) Balance {
	b := a.Of(d)
	b.Reserved, b.Firm = a.forReplicas(a.fileSystems[d.GetId()]), 0
	return b
}

// forReplicas returns what preallocations and resyncs need once all reclaimable data has yielded.
func (s *Survey) forReplicas(fs fileSystem) int64 {
	return max(0, s.reserved[fs][forReplica]-s.lent[fs])
}

// Total returns the balance of all working disks. It includes reservations that have no disk yet.
func (a *Account) Total() (sum Balance) {
	for _, disks := range ByFileSystem(a.topology.Disks) {
		b := a.Of(disks[0])
		sum = Balance{sum.Capacity + b.Capacity, sum.Live + b.Live, sum.Reserved + b.Reserved, sum.Reclaimable + b.Reclaimable, sum.Firm + b.Firm}
	}
	sum.Reserved += a.unplaced(nil, "").Total()
	return sum
}

// ByFileSystem groups the working disks by the file system that they are on.
func ByFileSystem(disks []*metapb.Disk) (groups [][]*metapb.Disk) {
	index := map[fileSystem]int{}
	for _, d := range disks {
		if d.GetState() == metapb.Disk_FAILED {
			continue
		}
		fs := fileSystemOf(d)
		if _, seen := index[fs]; !seen {
			index[fs], groups = len(groups), append(groups, nil)
		}
		groups[index[fs]] = append(groups[index[fs]], d)
	}
	return groups
}

// Freeing reports whether a disk's file system is deleting reclaimed data.
func (a *Account) Freeing(d *metapb.Disk) bool {
	_, freeing := a.freeing[a.fileSystems[d.GetId()]]
	return freeing
}

// on adds up the bytes, by disk id, that are on a disk's file system.
func (s *Survey) on(d *metapb.Disk, byDisk map[string]int64) (sum int64) {
	for id, bytes := range byDisk {
		if s.fileSystems[id] == s.fileSystems[d.GetId()] {
			sum += bytes
		}
	}
	return sum
}

// Used returns the bytes that a disk has reported as used: live and reclaimable ones.
func Used(d *metapb.Disk) int64 { return d.GetCapacity() - d.GetAvailable() }

// fileSystem identifies the space that some disks of a node share.
type fileSystem struct{ node, id string }

func fileSystemOf(d *metapb.Disk) fileSystem {
	return fileSystem{d.GetNode(), cmp.Or(d.GetFileSystem(), d.GetId())}
}

// Usage is the space that images take, as in liveness.Usage.
type Usage interface {
	Known(disk string) bool
	Used(volume, disk string) int64
	Charged(volume, disk string) int64
	ChargedByVolume(disk string) map[string]int64
	Detail(volume, disk string) *metapb.ImageUsage
	Preallocation(volume, disk string) *metapb.Preallocation
	Owned(v *metadata.View, volume, disk string) (bytes int64, known bool)
}

// Survey is the part of an account that takes a pass over all volumes. It is immutable.
type Survey struct {
	view        *metadata.View
	usage       Usage
	fileSystems map[string]fileSystem // by disk id
	usable      map[string]bool       // likewise

	reservations  []reservation
	reserved      map[fileSystem][purposes]int64
	preallocating map[fileSystem]bool // it has a part of a volume whose preallocation needs room there

	items       map[fileSystem][]Item // in the order in which they yield
	byVolume    map[string][]Item
	reclaimable map[fileSystem]int64
	lent        map[fileSystem]int64
	inheritable map[image]int64 // what would be lent to a thin volume if it were preallocated
	stranded    map[image]bool
	retained    map[block.VolumeID]bool
}

// NewSurvey finds the reserved and the reclaimable space of all disks.
func NewSurvey(v *metadata.View, usage Usage, usable func(*metadata.View, *metapb.Disk) bool) *Survey {
	s := &Survey{
		view: v, usage: usage, fileSystems: map[string]fileSystem{}, usable: map[string]bool{},
		reserved: map[fileSystem][purposes]int64{}, preallocating: map[fileSystem]bool{},
		items: map[fileSystem][]Item{}, byVolume: map[string][]Item{},
		reclaimable: map[fileSystem]int64{}, lent: map[fileSystem]int64{}, inheritable: map[image]int64{},
		stranded: map[image]bool{}, retained: map[block.VolumeID]bool{},
	}
	for _, d := range v.Disks() {
		s.fileSystems[d.GetId()], s.usable[d.GetId()] = fileSystemOf(d), usable(v, d)
	}
	s.findItems()
	s.findReservations()
	return s
}

// Retained reports whether a volume is kept only for an undelete.
func (s *Survey) Retained(id block.VolumeID) bool { return s.retained[id] }

// Culprit is what takes the most live space on a disk.
type Culprit struct {
	Volume    *metapb.Volume // nil: files that belong to no volume
	Bytes     int64          // 0: unknown
	Snapshots int64          // the part of Bytes that the volume's snapshots take
}

// Culprit returns that of a disk, which must have its latest report.
func (s *Survey) Culprit(d *metapb.Disk) (c Culprit) {
	if !s.usage.Known(d.GetId()) {
		return c
	}
	charged, taken, foreign := s.usage.ChargedByVolume(d.GetId()), map[*metapb.Volume]int64{}, Used(d)
	for _, id := range slices.Sorted(maps.Keys(charged)) {
		foreign -= charged[id]
		if vol := s.owner(id); vol != nil {
			if taken[vol] += charged[id]; taken[vol] > c.Bytes {
				c.Volume, c.Bytes = vol, taken[vol]
			}
		}
	}
	if c.Snapshots = c.Bytes - charged[c.Volume.GetId()]; foreign > c.Bytes {
		return Culprit{Bytes: foreign}
	}
	return c
}

// Stored returns the bytes that all replicas of a volume and of its snapshots take.
func (s *Survey) Stored(vol *metapb.Volume) (sum int64) {
	for _, id := range append(s.view.Relatives(query.ID(vol.GetId())), query.ID(vol.GetId())) {
		if s.owner(id.String()).GetId() == vol.GetId() {
			for _, m := range s.view.ReplicaRecords(id) {
				sum += s.usage.Charged(id.String(), m.GetDiskId())
			}
		}
	}
	return sum
}

// owner returns the live source of a snapshot, or else the volume itself. It is nil for reclaimable data.
func (s *Survey) owner(id string) *metapb.Volume {
	vol := s.view.Volume(query.ID(id))
	if vol == nil || !query.Live(s.view, vol) {
		return nil
	}
	if source := s.view.Volume(query.ID(vol.GetSource().GetVolumeId())); vol.GetSnapshot() && source != nil && query.Live(s.view, source) {
		return source
	}
	return vol
}
