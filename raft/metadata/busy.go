package metadata

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// busy reports whether a volume is in one of the states that the leader's loops look for.
// It must depend on nothing but the volume, because only store updates the index.
func (v *volume) busy() bool {
	return v.move != nil || v.Share != nil || v.pending() || v.Loading() || v.Filling() || v.Integrity.GetRunning() != nil || v.awaitsWriteThrough() ||
		v.awaitsClaim() || slices.ContainsFunc(v.records, func(m *metapb.Replica) bool { return isOut(m) || m.MovedGeneration > 0 })
}

// indexBusy brings a volume's entry in the index of busy volumes up to date.
func (d *draft) indexBusy(v *volume) {
	if v.busy() {
		d.busy = d.busy.Set(v.id, v)
	} else {
		d.busy = d.busy.Delete(v.id)
	}
}
