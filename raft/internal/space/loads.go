package space

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file has the needs of loads and reverts; see raft/metadata/LOADS.md and
// raft/metadata/REVERTS.md.

// beside returns a copy of the account without what a volume's load or revert holds, and
// without the disks that it cannot write to now, whose reports are old.
func (a *Account) beside(vol *metapb.Volume) *Account {
	other := *a
	other.held = slices.DeleteFunc(slices.Clone(a.held), func(r reservation) bool { return r.volume.GetId() == vol.GetId() })
	other.topology.Disks = nil
	for _, d := range a.topology.Disks {
		if a.usable[d.GetId()] {
			d = proto.CloneOf(d)
			d.State = metapb.Disk_ONLINE // a full one may get room
			other.topology.Disks = append(other.topology.Disks, d)
		}
	}
	return &other
}

// Held returns the bytes that a volume's load or revert will still write to a disk.
func (a *Account) Held(volume, disk string) int64 { return a.heldBy(volume).Disks[disk] }

func (a *Account) heldBy(volume string) Need {
	for _, r := range a.held {
		if r.volume.GetId() == volume {
			return r.Need
		}
	}
	return Need{}
}

// Writes are the bytes that a load adds to each replica, by extent group.
type Writes map[block.GroupIndex]int64

// Total returns the bytes for one replica.
func (w Writes) Total() (total int64) {
	for _, bytes := range w {
		total += bytes
	}
	return total
}

// Need returns the space that the writes take on a volume's present disks.
func (w Writes) Need(v *metadata.View, vol *metapb.Volume) (need Need) {
	for index, bytes := range w {
		group := v.ExtentGroup(query.ID(vol.GetId()), index)
		for _, disk := range group.GetDisks() {
			need.Add(disk, bytes)
		}
		if group == nil && !vol.Preallocated() { // whose reservation covers the group
			need.Unplaced += bytes
		}
	}
	return need
}

// NeedWithMove is like Need, and includes the disk to which some of the extent groups are moving.
func (w Writes) NeedWithMove(v *metadata.View, vol *metapb.Volume) Need {
	need := w.Need(v, vol)
	if move := v.Layout(query.ID(vol.GetId())).Move; move.GetToDisk() != "" {
		for _, group := range move.GetExtentGroups() {
			need.Add(move.GetToDisk(), w[block.GroupIndex(group)])
		}
	}
	return need
}

// Standing says what a need has to fit beside.
type Standing int

const (
	// Requested work must fit beside live data and all reservations.
	Requested Standing = iota
	// Bounded work knows only an upper bound of its need, to which no reclaimable data may yield.
	Bounded
	// Accepted work was admitted earlier, so only live data can be in its way.
	Accepted
)

// Admit returns ErrNoSpace unless a clone, a revert or a load of a volume fits. The need replaces
// what the volume holds.
func (a *Account) Admit(vol *metapb.Volume, need Need, s Standing) error {
	other := a.beside(vol).keeping(need.Source)
	if len(other.topology.Disks) == 0 { // an outage is no lack of space
		return nil
	}
	switch s {
	case Bounded:
		other.reclaimable, other.lent, other.freeing = nil, nil, nil
	case Accepted:
		other.reserved, other.reservations, other.held = nil, nil, nil
	}
	return other.fit(vol, need)
}

// LessMargin returns the part of a need that does not fit in the margin, which accepted work may use.
func (a *Account) LessMargin(need Need) (rest Need) {
	var margins []int64
	for _, d := range a.topology.Disks {
		if margin := fill.Bytes(d.GetCapacity(), fill.Margin); margin > 0 {
			rest.Add(d.GetId(), need.Disks[d.GetId()]-margin)
			margins = append(margins, max(0, margin-need.Disks[d.GetId()]))
		}
	}
	if rest.Unplaced = need.Unplaced; len(margins) > 0 {
		rest.Unplaced = max(0, need.Unplaced-slices.Min(margins))
	}
	return rest
}

// LeastFree returns the free bytes below the limit on the fullest of some disks, or nil if none is
// usable.
func (a *Account) LeastFree(disks []string) (least *int64) {
	for _, id := range disks {
		d := a.Disk(id)
		if free := fill.Bytes(d.GetCapacity(), fill.Limit) - Used(d); a.usable[id] && (least == nil || free < *least) {
			least = &free
		}
	}
	return least
}

// AdmitReplacement returns ErrNoSpace unless some bytes for each replica fit on the usable disks,
// once a volume has discarded its content. Otherwise it returns the need of the load that follows.
func (a *Account) AdmitReplacement(vol *metapb.Volume, bytes int64) (Need, error) {
	freed, kept := a.discardable(vol)
	need := Need{Unplaced: bytes}
	if vol.Preallocated() { // its own reservation covers the load
		need, bytes = Need{}, vol.GetWantedSize()
	}
	for _, r := range a.reservations {
		for disk, reserved := range r.Disks {
			if r.volume.GetId() == vol.GetId() {
				freed.Add(disk, reserved)
			}
		}
	}
	after := a.beside(vol)
	p, rack := vol.Wanted(), query.RequiredRack(vol)
	rooms := after.rooms(p, rack, copyLevel, func(d *metapb.Disk) int64 { return a.on(d, freed.Disks) }).WithStandIn(p, rack)
	fits := after.largest(rooms, p, rack, vol.GetId())
	if bytes <= fits {
		return need, nil
	}
	remedy := "start all servers, add disks, or free space"
	if kept {
		remedy = "delete the snapshots and clones that keep the old content, or free other space"
	}
	return Need{}, fmt.Errorf("%w: it needs %s with replicas %d, but only %s would fit: %s",
		block.ErrNoSpace, block.FormatSize(bytes), p.GetReplicas(), block.FormatSize(fits), remedy)
}

// discardable returns the live bytes that become free or reclaimable when a volume discards its
// content, and whether relatives may keep others.
func (s *Survey) discardable(vol *metapb.Volume) (freed Need, kept bool) {
	id := query.ID(vol.GetId())
	relatives := slices.DeleteFunc(s.view.Relatives(id), s.view.Reclaimable)
	for _, m := range s.view.ReplicaRecords(id) {
		disk := m.GetDiskId()
		bytes, exclusive := s.usage.Charged(vol.GetId(), disk), s.usage.Detail(vol.GetId(), disk).GetExclusive()
		for _, relative := range relatives {
			image := relative.String()
			charged := s.usage.Detail(image, disk).GetCharged()
			if goesWithContent(s.view, vol, relative) {
				bytes += charged
				continue
			}
			used := s.usage.Used(image, disk)
			if r := s.view.Volume(relative); used == 0 && r.GetSource().GetVolumeId() == vol.GetId() && includesDisk(s.view.Replicas(relative), disk) {
				bytes, exclusive, kept = 0, 0, true // it is newer than the report
				break
			}
			bytes, kept = bytes-(used-charged), kept || used > 0
		}
		freed.Add(disk, max(bytes, exclusive))
	}
	return freed, kept
}

// goesWithContent reports whether a discard ends the work that keeps a live snapshot: an earlier
// restore, or a scheduled backup of the volume alone.
func goesWithContent(v *metadata.View, vol *metapb.Volume, id block.VolumeID) bool {
	s := v.Volume(id)
	ofRestore := vol.GetOverwrite().GetRunning() && vol.GetOverwrite().GetSnapshotId() == s.GetId()
	ofBackup := vol.GetSchedules().GetBackup().GetRunning().GetSnapshotId() == s.GetId() && s.GetSource().GetGroup() == nil
	lasts := func(a *metapb.Attachment) bool {
		return !a.GetRevoking() && (ofRestore || a.GetNode() != metadata.BackupConsumer)
	}
	return (ofRestore || ofBackup) && len(s.GetPendingClones()) == 0 && !slices.ContainsFunc(v.Attachments(id), lasts)
}

// LaterSnapshots returns the snapshots of the same volume that follow one, oldest first.
func LaterSnapshots(v *metadata.View, snapshot *metapb.Volume) []*metapb.Volume {
	return slices.DeleteFunc(snapshotsBySource(v, query.ID(snapshot.GetId()))[snapshot.GetSource().GetVolumeId()], func(other *metapb.Volume) bool {
		return other.GetSource().GetTakenAt() <= snapshot.GetSource().GetTakenAt()
	})
}

// RevertNeed returns the most space that a revert to a snapshot takes. Only disks without reflink
// need any: for the blocks that the later snapshots must keep, or for a whole copy if the volume's
// image is not the one that the snapshot was taken of.
func RevertNeed(v *metadata.View, usage Usage, snapshot *metapb.Volume, later []*metapb.Volume) (need Need) {
	need.Source = snapshot.GetId()
	source := snapshot.GetSource().GetVolumeId()
	last := v.Volume(query.ID(source)).GetRevert()
	discarded := last.GetSnapshotName() == "" && last.GetRequestedAt() > snapshot.GetSource().GetTakenAt()
	for _, m := range v.Replicas(query.ID(snapshot.GetId())) {
		disk := m.GetDiskId()
		if m.GetState() != metapb.Replica_IN || query.Disk(v, disk).GetReflink() {
			continue
		}
		whole := usage.Used(snapshot.GetId(), disk)
		if discarded || !last.GetPending() && !includesDisk(v.Replicas(query.ID(source)), disk) {
			need.Add(disk, whole-usage.Detail(source, disk).GetExclusive())
			continue
		}
		var changed int64
		for _, s := range slices.Concat([]*metapb.Volume{snapshot}, later)[:len(later)] {
			changed += usage.Charged(s.GetId(), disk)
		}
		need.Add(disk, min(whole, changed))
	}
	return need
}

func (s *Survey) reserveReverts() {
	for vol := range s.view.Reverting() {
		snapshot := s.view.Volume(query.ID(vol.GetRevert().GetSnapshotId()))
		s.reserve(vol, RevertNeed(s.view, s.usage, snapshot, LaterSnapshots(s.view, snapshot)), forCopy)
	}
}

func includesDisk(replicas []*metapb.Replica, disk string) bool {
	return slices.ContainsFunc(replicas, func(m *metapb.Replica) bool { return m.GetDiskId() == disk })
}
