package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestAllocationCostsTwoSyncs(t *testing.T) {
	const groups = 258
	d := openDisk(t, labFS(t))
	i, err := d.CreateImage(Description{ID: block.VolumeID{UUID: block.NewUUID()}, Name: "vol", Size: groups * block.ExtentsPerGroup * extent, Version: 1})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(1, 0))
	all := allGroups(i)
	testkit.Check(t, i.Allocate(1, all[:1])) // the first allocation after an open also syncs the data
	for _, batch := range [][]block.GroupIndex{all[1:2], all[2:]} {
		before := d.Counters()
		testkit.Check(t, i.Allocate(1, batch))
		after := d.Counters()
		if index, data := after.RecordSyncs-before.RecordSyncs, after.Syncs-before.Syncs; index != 2 || data != 0 {
			t.Errorf("%d extent groups took %d syncs of the index and %d of the data", len(batch), index, data)
		}
	}
}
