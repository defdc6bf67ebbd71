package metadata

import (
	"iter"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Preallocated yields the preallocated volumes that are not deleted, in id order. Its cost does not
// depend on the number of snapshots and thin volumes.
func (v *View) Preallocated() iter.Seq[*metapb.Volume] { return values(v.preallocated) }

// indexPreallocated adds, updates or drops a volume's entry in that index.
func (d *draft) indexPreallocated(v *volume) {
	if v.Preallocated() && !v.deleted() {
		d.preallocated = d.preallocated.Set(v.id, v.Volume)
	} else {
		d.preallocated = d.preallocated.Delete(v.id)
	}
}

// lacksExtentGroups reports whether a preallocated volume was written, and has extent groups to allocate.
func (v *View) lacksExtentGroups(vol *volume) bool {
	n := int64(vol.extentGroups.Len())
	return vol.Preallocated() && !vol.deleted() && n > 0 && n < v.Geometry().ExtentGroups(vol.Size)
}
