package replica

import (
	"maps"

	"github.com/gabion-storage/gabion/server/image"
)

// redescribe rewrites volume.json of a disk's open replicas if their policy has changed. A closed
// replica is updated at its next seal.
func (s *Store) redescribe(d *image.Disk) {
	if s.cfg.Describe == nil {
		return
	}
	for _, id := range d.Images() {
		st := s.findSeat(d, id)
		if st == nil {
			continue
		}
		t := st.admits.Load()
		if t == nil || st.enter(t, t.generation) != nil {
			continue
		}
		old, _ := t.img.Description()
		// This server's metadata may be older than the primary's at the seal.
		if next, ok := s.cfg.Describe(id); ok && next.Version > old.Version && !maps.Equal(next.Policy, old.Policy) {
			if err := t.img.SetDescription(next); err != nil {
				s.cfg.Log.Debug("cannot write volume.json; will retry", "volume_id", id.String(), "disk_id", d.ID().String(), "err", err)
			}
		}
		st.exit()
	}
}
