package inventory

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRecoveryDistrustsRolledBackDisks(t *testing.T) {
	for name, test := range map[string]struct {
		stamps  []block.Stamp // of disks 1 to 3; the metadata has 5 for each
		state   metapb.ClosedVolume_State
		sources []block.DiskID
	}{
		"none":                    {[]block.Stamp{7, 7, 7}, metapb.ClosedVolume_PROVEN, disks(1, 2, 3)},
		"one, after the metadata": {[]block.Stamp{6, 7, 7}, metapb.ClosedVolume_PROVEN, disks(2, 3)},
		"all":                     {[]block.Stamp{3, 4, 3}, metapb.ClosedVolume_UNPROVEN, disks(2)},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, metadata.Level)
			c.allocate()
			report := &metapb.VolumeStamps{VolumeId: volumeID.String(), Generation: 1}
			l := &block.Layout{Volume: volumeID, Generation: 1, Serial: 1, Version: 9, ExtentGroups: []block.LayoutGroup{{Disks: disks(1, 2, 3)}}}
			var images []*Image
			for i, stamp := range test.stamps {
				img := bare(i+1, 1, 0)
				img.Layout, img.Current, img.Stamp = l, true, stamp
				l.Replicas, images = append(l.Replicas, block.LayoutReplica{Disk: img.Disk, In: true, Admitted: 1}), append(images, img)
				report.Replicas = append(report.Replicas, &metapb.ReplicaStamp{DiskId: img.Disk.String(), Stamp: 5})
			}
			c.apply(&metapb.Command{Kind: &metapb.Command_ReportStamps{ReportStamps: &metapb.ReportStampsRequest{Volumes: []*metapb.VolumeStamps{report}}}})
			c.recover()
			a := inventoryOf(images).Assess(c.state.View(), volumeID)
			c.commit(a.Open)
			if got := c.sources(0); a.State != test.state || !slices.Equal(got, test.sources) {
				t.Errorf("assessed as %v, with sources %v", a.State, got)
			}
		})
	}
}
