package metadata

import (
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// AtLevel10 returns the state at feature level 10, for a reader that knows no higher one. The
// result is only for encoding.
func (v *View) AtLevel10() *View {
	if v.level < LevelReplacement {
		return v
	}
	v = v.AtLevel11()
	w := *v
	w.level, w.settings = LevelHealth, nil
	w.cluster = proto.CloneOf(v.cluster)
	w.cluster.DeleteRetention = 0
	if v.security != nil {
		w.security = proto.CloneOf(v.security)
		w.security.Removed = nil
	}
	for name, n := range entries(v.nodes) {
		n = proto.CloneOf(n)
		n.Departure, n.Readmission, n.MaintenanceUntil = nil, nil, 0
		w.nodes = w.nodes.Set(name, n)
	}
	for id, d := range entries(v.disks) {
		d.Disk = proto.CloneOf(d.Disk)
		d.Location, d.Swapping = nil, false
		w.disks = w.disks.Set(id, d)
	}
	for id, vol := range entries(v.volumes) {
		vol = vol.annotated()
		vol.dropUndo()
		vol.Policy.Preallocate, vol.Wanted().Preallocate = nil, nil
		if vol.inPartialGroup() {
			vol.Source.Group = nil
		}
		for _, s := range []*metapb.Scrub{vol.Integrity.GetRunning(), vol.Integrity.GetLast()} {
			if s != nil {
				s.Proven = 0
			}
		}
		w.volumes = w.volumes.Set(id, vol)
	}
	w.dropBackupPolicies()
	return &w
}
