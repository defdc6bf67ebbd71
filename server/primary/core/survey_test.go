package core

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A held write can start between a survey's last answer and the removal of the holes. If the guest
// did not get it, the region would be skipped as a hole and the write lost.
func TestGuestGetsWritesUntilHolesAreSkipped(t *testing.T) {
	c := &Core{geometry: block.Geometry{ExtentSize: 64 << 20}}
	answered := &survey{data: Regions{1}} // only the first region has data
	guest := &Replica{host: new(Replica), state: replicaResyncing, resync: &resync{
		phase: resyncComparing, survey: answered, dirtyBits: []block.DirtyExtent{{Regions: ^uint64(0)}},
	}}
	const data, hole = 0, 5 << 20
	if c.copiesLater(guest, hole, hole+4096) {
		t.Error("a write to a hole bypasses the guest before the holes are removed")
	}
	c.skipHoles(guest)
	if c.copiesLater(guest, hole, hole+4096) || !c.copiesLater(guest, data, data+4096) {
		t.Error("afterwards, exactly the regions with data must be copied later")
	}
}

// The survey of a later extent group of the batch could miss a write that is in flight.
func TestGuestGetsWritesToGroupsThatAreNotSurveyed(t *testing.T) {
	c := &Core{geometry: block.Geometry{ExtentSize: 64 << 20}}
	guest := &Replica{host: new(Replica), state: replicaResyncing, resync: &resync{
		phase: resyncComparing, survey: &survey{applied: true}, dirtyBits: []block.DirtyExtent{{Extent: block.ExtentsPerGroup, Regions: ^uint64(0)}},
	}}
	if off := c.geometry.GroupSize(); c.copiesLater(guest, off, off+4096) {
		t.Error("the write bypasses the guest")
	}
}
