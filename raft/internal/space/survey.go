package space

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
