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
)

// Kind says what users lose with an item. Lower kinds yield first.
type Kind int

const (
	// TemporaryClone is a deleted clone that was short-lived. It is purged from all its disks.
	TemporaryClone Kind = iota
	// SurplusReplica is a replica of a deleted volume that has another usable one.
	SurplusReplica
	// BackupSnapshot only spares the next backup from reading the whole volume.
	BackupSnapshot
	// LastReplica is a replica without which a deleted volume cannot be undeleted. It is purged.
	LastReplica
)

func (k Kind) String() string {
	return [...]string{"temporary clone", "surplus replica", "backup snapshot", "last copy"}[k]
}

// Item is reclaimable data on one disk that yields as a whole.
type Item struct {
	Kind   Kind
	Volume *metapb.Volume
	Disk   string
	Bytes  int64    // an estimate of what it frees there
	Images []string // the ids of the snapshots that go with it, and its own
	lent   int64    // the shared bytes that a preallocated clone need not copy once it is gone
}

// Covers reports whether the item is the one that gives up a matching volume or snapshot. The older
// snapshots that go with a backup's have items of their own.
func (it Item) Covers(match func(id string) bool) bool {
	if it.Kind == BackupSnapshot {
		return match(it.Volume.GetId())
	}
	return slices.ContainsFunc(it.Images, match)
}

// Temporary reports whether a volume that is deleted at a time, in Unix nanoseconds, was only a
// working copy: a short-lived clone whose original is still in service.
func Temporary(v *metadata.View, vol *metapb.Volume, deletedAt int64) bool {
	return hasOriginal(v, vol, deletedAt, func(d *metapb.Deletion) bool { return d == nil })
}

// Expired reports whether the retention of a deleted volume has ended. A short-lived clone whose
// originals are all deleted stays as long as they do, since it may have replaced them.
func Expired(v *metadata.View, vol *metapb.Volume, now int64) bool {
	own := vol.GetDeletion()
	kept := func(d *metapb.Deletion) bool { return d.GetPurgeAt() > now }
	return !kept(own) && (Temporary(v, vol, own.GetDeletedAt()) || !hasOriginal(v, vol, own.GetDeletedAt(), kept))
}

// hasOriginal reports whether vol is a short-lived clone, and its family has an older volume whose
// deletion matches.
func hasOriginal(v *metadata.View, vol *metapb.Volume, deletedAt int64, match func(*metapb.Deletion) bool) bool {
	life := deletedAt - vol.GetCreatedAt() // negative if the clock went back
	if vol.GetSource() == nil || life < 0 || life >= int64(fill.ShortLife) {
		return false
	}
	return slices.ContainsFunc(v.Relatives(query.ID(vol.GetId())), func(id block.VolumeID) bool {
		other := v.Volume(id)
		return !other.GetSnapshot() && match(other.GetDeletion()) && other.GetCreatedAt() < vol.GetCreatedAt()
	})
}

// lifetime is 0 for a snapshot.
func (it Item) lifetime() int64 {
	return max(0, it.Volume.GetDeletion().GetDeletedAt()-it.Volume.GetCreatedAt())
}

// yieldsFirst orders items by kind, then by their volumes' lifetimes, and then from the largest.
func yieldsFirst(a, b Item) int {
	return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.lifetime(), b.lifetime()), cmp.Compare(b.Bytes, a.Bytes),
		cmp.Compare(a.Volume.GetId(), b.Volume.GetId()), cmp.Compare(a.Disk, b.Disk))
}

func (s *Survey) findItems() {
	found := s.view.Select(metadata.Position{}, 0, func(vol *metapb.Volume) bool {
		possible := vol.GetDeletion() != nil || vol.GetReleased() || scheduled(vol)
		return possible && s.view.Reclaimable(query.ID(vol.GetId()))
	})
	f := finder{s, map[block.VolumeID]sharing{}}
	snapshots := map[string][]string{} // by the id of their deleted source
	for _, vol := range found {
		switch source := vol.GetSource().GetVolumeId(); {
		case !vol.GetSnapshot():
		case s.view.Reclaimable(query.ID(source)):
			snapshots[source] = append(snapshots[source], vol.GetId())
		default:
			f.addSnapshot(vol)
		}
	}
	for _, vol := range found {
		if !vol.GetSnapshot() {
			f.addDeleted(vol, append(snapshots[vol.GetId()], vol.GetId()))
		}
	}
	for _, items := range s.items {
		slices.SortFunc(items, yieldsFirst)
	}
}

func scheduled(vol *metapb.Volume) bool {
	return vol.GetSchedules().GetMadeBy() != metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED
}

// finder adds items to a survey.
type finder struct {
	*Survey
	live map[block.VolumeID]sharing // by family
}

func (f finder) add(it Item) {
	fs := f.fileSystems[it.Disk]
	f.items[fs] = append(f.items[fs], it)
	f.reclaimable[fs] += it.Bytes
	f.lent[fs] += it.lent
	f.byVolume[it.Volume.GetId()] = append(f.byVolume[it.Volume.GetId()], it)
}

func (f finder) addSnapshot(vol *metapb.Volume) {
	for _, m := range f.view.Replicas(query.ID(vol.GetId())) {
		f.add(f.snapshotItem(vol, m.GetDiskId()))
	}
}

func (f finder) addDeleted(vol *metapb.Volume, images []string) {
	for _, id := range images {
		f.retained[query.ID(id)] = true
	}
	temporary := Temporary(f.view, vol, vol.GetDeletion().GetDeletedAt())
	needed := f.needed(images, f.stays)
	if !slices.ContainsFunc(slices.Collect(maps.Keys(needed)), f.dependable) {
		f.addStranded(vol, images, needed)
	}
	for disk, last := range needed {
		it := Item{Kind: SurplusReplica, Volume: vol, Disk: disk, Images: images}
		switch {
		case temporary:
			it.Kind = TemporaryClone
		case last:
			it.Kind = LastReplica
		}
		it.Bytes, it.lent = f.gain(it)
		f.add(it)
	}
}

// addStranded adds the replicas that a deleted volume has dropped, after its others have become
// unusable. Only a primary discards their data, so now only a purge frees it.
func (f finder) addStranded(vol *metapb.Volume, images []string, replicas map[string]bool) {
	for _, m := range f.view.ReplicaRecords(query.ID(vol.GetId())) {
		it := Item{Kind: LastReplica, Volume: vol, Disk: m.GetDiskId(), Images: images}
		if _, replica := replicas[it.Disk]; !replica && m.GetMovedGeneration() > 0 {
			it.Bytes, it.lent = f.gain(it)
			f.add(it)
			f.stranded[image{vol.GetId(), it.Disk}] = true
		}
	}
}

// Stranded reports whether a disk cannot free the replica that a deleted volume has dropped.
func (s *Survey) Stranded(volume, disk string) bool { return s.stranded[image{volume, disk}] }

func (s *Survey) dependable(disk string) bool { return s.usable[disk] }

// stays reports whether a disk is usable, and a last replica would not have to leave it.
func (s *Survey) stays(disk string) bool {
	d := query.Disk(s.view, disk)
	return s.usable[disk] && !d.GetDrained() && !s.view.Node(d.GetNode()).GetDeparture().Displaces(&metapb.Policy{Replicas: 1})
}

// needed returns the disks of some volumes. A disk is true if one of its extent groups has no other
// in-sync replica on a usable disk.
func (s *Survey) needed(volumes []string, usable func(disk string) bool) map[string]bool {
	needed := map[string]bool{}
	for _, id := range volumes {
		l, good := s.view.Layout(query.ID(id)), map[string]bool{}
		for _, m := range l.Replicas {
			good[m.GetDiskId()] = m.GetState() == metapb.Replica_IN && !m.GetRolledBack() && usable(m.GetDiskId())
		}
		for _, set := range l.Sets {
			for _, disk := range set.Disks {
				needed[disk] = needed[disk] || !slices.ContainsFunc(set.Disks, func(other string) bool { return other != disk && good[other] })
			}
		}
	}
	return needed
}

// Items returns the reclaimable data on a disk, in the order in which it yields.
func (s *Survey) Items(disk string) []Item {
	return where(s.items[s.fileSystems[disk]], func(it Item) bool { return it.Disk == disk })
}

// FreedWith returns what all disks free when an item yields.
func (s *Survey) FreedWith(it Item) []Item {
	if it.Kind == SurplusReplica {
		return []Item{it}
	}
	return s.byVolume[it.Volume.GetId()]
}

func where(items []Item, keep func(Item) bool) (kept []Item) {
	for _, it := range items {
		if keep(it) {
			kept = append(kept, it)
		}
	}
	return kept
}

// The rest of this file estimates the size of items that share blocks with their relatives.

// sharing is what the live members of a family use without being charged for it, in bytes by disk.
type sharing struct {
	reflinked map[string]int64 // may be blocks of any relative
	logged    map[image]int64  // are blocks of the snapshots' own source
	pinned    map[string]int64 // are in the logs that live snapshots read, and may be blocks of any relative
	// borrowed is what the only live volume, the borrower, must copy from deleted ones in order to be
	// preallocated. Those blocks become its own when they are purged.
	borrowed map[string]int64
	borrower map[string]*metapb.Volume

	snapshots map[string][]*metapb.Volume // see snapshotsBySource
}

type image struct{ volume, disk string }

// gain returns the Bytes and lent of a deleted volume. Call it once for each item.
func (f finder) gain(it Item) (freed, lent int64) {
	var exclusive, unshared, charged int64
	for _, id := range it.Images {
		detail := f.usage.Detail(id, it.Disk)
		exclusive, unshared, charged = exclusive+detail.GetExclusive(), unshared+detail.GetUnshared(), charged+f.usage.Charged(id, it.Disk)
	}
	id := it.Volume.GetId()
	live := f.sharingOf(query.ID(id))
	logged := live.logged[image{id, it.Disk}]
	freed = max(exclusive, unshared-logged, charged-live.reflinked[it.Disk]-live.pinned[it.Disk]-logged)
	lent = max(0, min(live.borrowed[it.Disk], f.usage.Used(id, it.Disk)-freed-logged))
	live.borrowed[it.Disk] -= lent
	if b := live.borrower[it.Disk]; lent > 0 && !b.Preallocated() {
		f.inheritable[image{b.GetId(), it.Disk}] += lent
		return freed, 0
	}
	return freed, lent
}

// snapshotItem returns the item of a backup's snapshot. Older snapshots may need its blocks. If all
// of those are reclaimable too, they go with it.
func (f finder) snapshotItem(vol *metapb.Volume, disk string) Item {
	id, detail := query.ID(vol.GetId()), f.usage.Detail(vol.GetId(), disk)
	it := Item{Kind: BackupSnapshot, Volume: vol, Disk: disk, Bytes: detail.GetExclusive(), Images: []string{vol.GetId()}}
	if !detail.GetLogged() {
		return it
	}
	var older []string
	for _, s := range f.sharingOf(id).snapshots[vol.GetSource().GetVolumeId()] {
		if s.GetSource().GetTakenAt() < vol.GetSource().GetTakenAt() && f.usage.Used(s.GetId(), disk) > 0 {
			if !f.view.Reclaimable(query.ID(s.GetId())) {
				// New blocks count as exclusive until a scan has found their other readers.
				it.Bytes = max(0, it.Bytes-(detail.GetCharged()-detail.GetUnshared()))
				return it
			}
			older = append(older, s.GetId())
		}
	}
	if together := detail.GetCharged() - f.sharingOf(id).reflinked[disk]; len(older) > 0 && together > it.Bytes {
		it.Bytes, it.Images = together, append(older, vol.GetId())
	}
	return it
}

// snapshotsBySource returns the snapshots of a volume's family by their source's id, oldest first.
func snapshotsBySource(v *metadata.View, member block.VolumeID) map[string][]*metapb.Volume {
	bySource := map[string][]*metapb.Volume{}
	for _, id := range append(v.Relatives(member), member) {
		if s := v.Volume(id); s.GetSnapshot() {
			bySource[s.GetSource().GetVolumeId()] = append(bySource[s.GetSource().GetVolumeId()], s)
		}
	}
	for _, list := range bySource {
		slices.SortFunc(list, func(a, b *metapb.Volume) int {
			return cmp.Compare(a.GetSource().GetTakenAt(), b.GetSource().GetTakenAt())
		})
	}
	return bySource
}

func (f finder) sharingOf(id block.VolumeID) sharing {
	family := f.view.Family(id)
	if s, known := f.live[family]; known {
		return s
	}
	s := sharing{
		reflinked: map[string]int64{}, logged: map[image]int64{}, pinned: map[string]int64{},
		borrowed: map[string]int64{}, borrower: map[string]*metapb.Volume{}, snapshots: snapshotsBySource(f.view, id),
	}
	newest := map[image]int64{} // older snapshots reach the source's blocks only through the newest
	for _, relative := range slices.DeleteFunc(f.view.Relatives(id), f.view.Reclaimable) {
		vol := f.view.Volume(relative)
		for _, m := range f.view.Replicas(relative) {
			disk := m.GetDiskId()
			used, detail := f.usage.Used(vol.GetId(), disk), f.usage.Detail(vol.GetId(), disk)
			if detail.GetLogged() {
				if source, at := (image{vol.GetSource().GetVolumeId(), disk}), vol.GetSource().GetTakenAt(); at >= newest[source] {
					s.logged[source], newest[source] = used-detail.GetCharged(), at
				}
				continue
			}
			_, another := s.reflinked[disk]
			s.reflinked[disk] += used - detail.GetCharged()
			if s.borrowed[disk] = 0; !another {
				s.borrowed[disk], s.borrower[disk] = used-f.owned(vol, disk), vol
			}
		}
	}
	for _, snapshots := range s.snapshots {
		f.addPinned(s.pinned, snapshots)
	}
	f.live[family] = s
	return s
}

// addPinned adds, by disk, what the live snapshots of one source keep of other files' blocks. They
// also read the logs of all newer ones.
func (f finder) addPinned(pinned map[string]int64, oldestFirst []*metapb.Volume) {
	read := map[string]bool{}
	for _, s := range oldestFirst {
		id := query.ID(s.GetId())
		for _, m := range f.view.Replicas(id) {
			disk := m.GetDiskId()
			if read[disk] = read[disk] || !f.view.Reclaimable(id); read[disk] {
				pinned[disk] += f.usage.Detail(s.GetId(), disk).GetPinned()
			}
		}
	}
}
