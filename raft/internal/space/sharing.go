package space

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file estimates the size of items that share blocks with their relatives.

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
