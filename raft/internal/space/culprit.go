package space

import (
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
