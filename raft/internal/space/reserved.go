package space

import (
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Need is the space that some work on one volume will take, in bytes.
type Need struct {
	Disks    map[string]int64 // by id
	Unplaced int64            // for each replica, in extent groups that have no disks yet
	Source   string           // the id of the snapshot or volume that it copies, which cannot yield to it
}

// None reports whether the work takes no space.
func (n Need) None() bool { return len(n.Disks) == 0 && n.Unplaced <= 0 }

// Add adds bytes on a disk, if they are positive.
func (n *Need) Add(disk string, bytes int64) {
	if bytes <= 0 {
		return
	}
	if n.Disks == nil {
		n.Disks = map[string]int64{}
	}
	n.Disks[disk] += bytes
}

// purpose is what space is reserved for.
type purpose int

const (
	// forReplica completes a replica: a preallocation or a resync. It shrinks as the disk fills.
	forReplica purpose = iota
	// forCopy and forMove may include bytes that the disk already reports as used.
	forCopy
	forMove
	purposes
)

type reservation struct {
	volume *metapb.Volume
	Need
	purpose purpose
}

func (s *Survey) findReservations() {
	for vol := range s.view.Preallocated() {
		need := s.Unreserved(vol)
		s.reserve(vol, need, forReplica)
		for _, m := range s.view.Replicas(query.ID(vol.GetId())) {
			// A primary places no extent group while one of its disks is above the high-water mark.
			if need.Unplaced > 0 || need.Disks[m.GetDiskId()] > 0 {
				s.preallocating[s.fileSystems[m.GetDiskId()]] = true
			}
		}
	}
	for vol := range s.view.Degraded() {
		if !vol.Preallocated() && !s.view.Reclaimable(query.ID(vol.GetId())) {
			s.reserve(vol, s.resyncNeed(vol), forReplica)
		}
	}
	for vol := range s.view.Pending() {
		if !vol.Preallocated() {
			s.reserve(vol, CloneNeed(s.view, s.usage, vol), forCopy)
		}
	}
	s.reserveReverts()
	for id, move := range s.view.Moves() {
		if to := move.GetToDisk(); to != "" && move.GetReason() < metapb.Move_RELIEF && !s.view.Reclaimable(id) {
			var need Need
			need.Add(to, move.GetBytes()-s.usage.Charged(id.String(), to))
			s.reserve(s.view.Volume(id), need, forMove)
		}
	}
}

func (s *Survey) reserve(vol *metapb.Volume, need Need, p purpose) {
	if need.None() {
		return
	}
	s.reservations = append(s.reservations, reservation{vol, need, p})
	for disk, bytes := range need.Disks {
		sums := s.reserved[s.fileSystems[disk]]
		sums[p] += bytes
		s.reserved[s.fileSystems[disk]] = sums
	}
}

// Shares returns the full size of a volume's extent groups.
func Shares(v *metadata.View, vol *metapb.Volume) Need {
	all := Need{Unplaced: vol.GetWantedSize()}
	for _, set := range v.Layout(query.ID(vol.GetId())).Sets {
		var size int64
		for _, group := range set.ExtentGroups {
			size += groupBytes(v, vol, block.GroupIndex(group))
		}
		all.Unplaced -= size
		for _, disk := range set.Disks {
			all.Add(disk, size)
		}
	}
	return all
}

func groupBytes(v *metadata.View, vol *metapb.Volume, group block.GroupIndex) int64 {
	size := v.Geometry().GroupSize()
	return min(size, vol.GetWantedSize()-int64(group)*size)
}

// Unreserved returns what the preallocation of a volume will still take. It omits disks that have
// not reported.
func (s *Survey) Unreserved(vol *metapb.Volume) Need {
	shares := Shares(s.view, vol)
	need := Need{Unplaced: shares.Unplaced}
	for disk, share := range shares.Disks {
		if s.usage.Known(disk) {
			need.Add(disk, share-s.owned(vol, disk))
		}
	}
	return need
}

// owned returns the bytes that a volume has on a disk. A block that clones share belongs to the
// oldest of them, and one that a reflinked snapshot shares to that, unless a revert followed.
func (s *Survey) owned(vol *metapb.Volume, disk string) int64 {
	own, _ := s.usage.Owned(s.view, vol.GetId(), disk)
	used, borrows := s.usage.Used(vol.GetId(), disk), false
	if own >= used {
		return own
	}
	for _, id := range s.view.Relatives(query.ID(vol.GetId())) {
		other, detail := s.view.Volume(id), s.usage.Detail(id.String(), disk)
		switch shared := s.usage.Used(id.String(), disk) - detail.GetExclusive(); {
		case other.PredatesRevertOf(vol):
		case other.GetCreatedAt() < vol.GetCreatedAt(), other.GetSnapshot() && detail != nil && !detail.GetLogged():
			borrows = borrows || shared > 0
		case !other.GetSnapshot():
			own += shared
		}
	}
	if !borrows {
		return used
	}
	return min(own, used)
}

// LastingBorrower returns a long-lived thin clone that still shares blocks of a preallocated volume
// on a disk, or nil. No space is reserved for their copy.
func (s *Survey) LastingBorrower(vol *metapb.Volume, d *metapb.Disk, now time.Time) *metapb.Volume {
	p := s.usage.Preallocation(vol.GetId(), d.GetId())
	if p == nil || !d.GetReflink() || p.GetReserved() >= min(s.owned(vol, d.GetId()), Shares(s.view, vol).Disks[d.GetId()]) {
		return nil
	}
	for _, id := range s.view.Relatives(query.ID(vol.GetId())) {
		c := s.view.Volume(id)
		lasting := c.GetCreatedAt() > vol.GetCreatedAt() && now.Sub(time.Unix(0, c.GetCreatedAt())) >= fill.ShortLife && c.GetDeletion() == nil
		if lasting && !c.GetSnapshot() && !c.Preallocated() && s.usage.Used(c.GetId(), d.GetId()) > 0 {
			return c
		}
	}
	return nil
}

// resyncNeed returns how much smaller a volume's out-of-sync replicas are than the others. Replicas
// with different extent groups cannot be compared.
func (s *Survey) resyncNeed(vol *metapb.Volume) (need Need) {
	id := query.ID(vol.GetId())
	if len(s.view.Layout(id).Sets) != 1 {
		return need
	}
	replicas, least := s.view.Replicas(id), int64(math.MaxInt64)
	for _, m := range replicas {
		if m.GetState() == metapb.Replica_IN {
			least = min(least, s.usage.Charged(vol.GetId(), m.GetDiskId()))
		}
	}
	for _, m := range replicas {
		if disk := m.GetDiskId(); least < math.MaxInt64 && s.usage.Known(disk) && !m.GetLeaving() {
			need.Add(disk, least-s.usage.Charged(vol.GetId(), disk))
		}
	}
	return need
}

// CloneNeed returns the space that a new clone takes at once: its source's data, on each disk
// without reflink. A snapshot takes none.
func CloneNeed(v *metadata.View, usage Usage, clone *metapb.Volume) (need Need) {
	source := clone.GetSource().GetVolumeId()
	need.Source = source
	for _, m := range v.Replicas(query.ID(source)) {
		if disk := m.GetDiskId(); !clone.GetSnapshot() && m.GetState() == metapb.Replica_IN && !query.Disk(v, disk).GetReflink() {
			like := source
			if vol := v.Volume(query.ID(source)); vol.GetSnapshot() && usage.Detail(source, disk) == nil { // it is too new
				like = vol.GetSource().GetVolumeId()
			}
			need.Add(disk, usage.Used(like, disk)-usage.Preallocation(like, disk).GetBlank())
		}
	}
	return need
}

// unplaced returns the reservations without a disk that may compete with a policy, except those of
// one volume.
func (a *Account) unplaced(p *metapb.Policy, without string) placement.Provisioned {
	provisioned := placement.Provisioned{Racks: map[string]placement.Demand{}}
	for _, r := range slices.Concat(a.reservations, a.held) {
		theirs, ours := r.volume.Wanted().GetDiskType(), p.GetDiskType()
		switch rack, replicas := query.RequiredRack(r.volume), r.volume.Wanted().GetReplicas(); {
		case r.volume.GetId() == without, theirs != "" && ours != "" && theirs != ours:
		case rack == "":
			provisioned.Free[replicas] += r.Unplaced
		default:
			demand := provisioned.Racks[rack]
			demand[replicas] += r.Unplaced
			provisioned.Racks[rack] = demand
		}
	}
	return provisioned
}
