package inventory

import (
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// bare is an image without a layout record.
func bare(n int, generation block.Generation, written ...uint32) *Image {
	return &Image{Evidence: block.Evidence{Disk: disk(n), Content: generation}, Sealed: generation, Written: written}
}

func TestImagesWithoutRecords(t *testing.T) {
	agreeing := []*Image{bare(1, 1, 0), bare(2, 1, 0), bare(3, 1, 0)}
	for name, test := range map[string]struct {
		level   uint32
		images  []*Image
		missing []block.DiskID
		state   metapb.ClosedVolume_State
		sources [][]block.DiskID // of each extent group, once it is open
	}{
		"not opened since the upgrade": {9, agreeing, nil, metapb.ClosedVolume_PROVEN, [][]block.DiskID{disks(1, 2, 3)}},
		"metadata of level 8":          {8, agreeing, nil, metapb.ClosedVolume_UNRECORDED, [][]block.DiskID{disks(1, 2, 3)}},
		"a disk is missing":            {9, agreeing, disks(3), metapb.ClosedVolume_WAITING, [][]block.DiskID{disks(1, 2)}},
		"a later primary":              {9, []*Image{bare(1, 1, 0), bare(2, 2, 0), bare(3, 2, 0)}, nil, metapb.ClosedVolume_UNRECORDED, [][]block.DiskID{disks(2, 3)}},
		"an unknown extent group":      {9, []*Image{bare(1, 1, 0), bare(2, 1, 0), bare(3, 1, 0), bare(4, 1, 1)}, nil, metapb.ClosedVolume_UNRECORDED, [][]block.DiskID{disks(1, 2, 3), disks(4)}},
		"moved":                        {8, []*Image{bare(1, 1), bare(2, 1), bare(3, 1), bare(5, 1, 0)}, nil, metapb.ClosedVolume_UNRECORDED, [][]block.DiskID{disks(5)}},
		"all its disks are missing":    {9, agreeing, disks(1, 2, 3), metapb.ClosedVolume_WAITING, nil},
		"moved, with leftovers":        {8, []*Image{bare(1, 1, 0), bare(2, 1, 0), bare(3, 1, 0), bare(5, 2, 0)}, nil, metapb.ClosedVolume_UNRECORDED, [][]block.DiskID{disks(5)}},
		"deleted":                      {9, nil, nil, metapb.ClosedVolume_GONE, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, test.level)
			c.allocate()
			c.recover()
			a := inventoryOf(test.images, test.missing...).Assess(c.state.View(), volumeID)
			if a.State != test.state || (a.Open == nil) != (test.sources == nil) {
				t.Fatalf("assessed as %v", a)
			}
			if a.Open != nil {
				c.commit(a.Open)
			}
			for index, want := range test.sources {
				if got := c.sources(block.GroupIndex(index)); !slices.Equal(got, want) {
					t.Errorf("extent group %d is in sync on %v, want %v", index, got, want)
				}
			}
		})
	}
}

// The metadata has the volume on disks 1 to 3. A record from before it moved there must not win.
func TestRecordOlderThanTheMetadata(t *testing.T) {
	recorded := func(on ...int) (images []*Image) {
		l := &block.Layout{Volume: volumeID, Generation: 1, Serial: 1, Version: 1, ExtentGroups: []block.LayoutGroup{{Disks: disks(on...)}}}
		for _, n := range on {
			img := bare(n, 1, 0)
			img.Layout, img.Current = l, true
			l.Replicas, images = append(l.Replicas, block.LayoutReplica{Disk: disk(n), In: true, Admitted: 1}), append(images, img)
		}
		return images
	}
	c := newCluster(t, metadata.Level)
	c.allocate()
	c.recover()
	v := c.state.View()
	if a := inventoryOf(recorded(4, 5, 6), disks(1, 2, 3)...).Assess(v, volumeID); a.State != metapb.ClosedVolume_WAITING || len(a.MissingDisks) != 3 {
		t.Errorf("without the newer disks: %v", a.ClosedVolume)
	}
	if a := inventoryOf(recorded(4, 5, 6)).Assess(v, volumeID); a.State != metapb.ClosedVolume_UNPROVEN || a.Ranges[0].Fate != metapb.DoubtfulRange_STALE {
		t.Errorf("with the newer disks emptied: %v", a.ClosedVolume)
	}
	if a := inventoryOf(recorded(1, 2, 3)).Assess(v, volumeID); a.State != metapb.ClosedVolume_PROVEN {
		t.Errorf("with an older record that agrees: %v", a.ClosedVolume)
	}
}

func TestBlankVolumeNeedsEveryDiskAndAnOperator(t *testing.T) {
	c := newCluster(t, metadata.Level)
	c.recover()
	for _, missing := range [][]block.DiskID{nil, disks(6)} {
		if a := inventoryOf(nil, missing...).Assess(c.state.View(), volumeID); a.State != metapb.ClosedVolume_BLANK || len(a.MissingDisks) != len(missing) {
			t.Errorf("without %v: %v", missing, a.ClosedVolume)
		}
	}
}

func TestInterruptedRevertIgnoresOldImagesAndRepeats(t *testing.T) {
	c := newCluster(t, metadata.Level)
	c.allocate()
	snapshot := block.VolumeID{UUID: block.UUID{0xbb}}
	c.apply(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: snapshot.String(), Name: "s", Source: volumeID.String(), Snapshot: true, Policy: c.state.View().Volume(volumeID).Policy,
	}}})
	c.fenced(&metapb.FencedCommand{Kind: &metapb.FencedCommand_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: snapshot.String(), Generation: 1}}})
	c.fenced(&metapb.FencedCommand{Kind: &metapb.FencedCommand_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: snapshot.String()}}})
	c.apply(&metapb.Command{Kind: &metapb.Command_RevertVolume{RevertVolume: &metapb.RevertVolume{
		VolumeId: volumeID.String(), SnapshotId: snapshot.String(), Version: c.state.View().Volume(volumeID).Version,
	}}})
	c.recover()
	inv := inventoryOf([]*Image{bare(1, 1, 0), bare(2, 1, 0), bare(3, 1, 0)})
	inv[disk(3)][volumeID].Sealed = 5 // a disk without reflink keeps its old content through a seal
	for n := 1; n <= 3; n++ {
		inv[disk(n)][snapshot] = bare(n, 1, 0)
	}
	a := inv.Assess(c.state.View(), volumeID)
	if a.State != metapb.ClosedVolume_REVERTING {
		t.Fatalf("assessed as %v", a.ClosedVolume)
	}
	c.commit(inv.Assess(c.state.View(), snapshot).Open)
	c.commit(a.Open)
	if v := c.state.View(); !v.Volume(volumeID).Revert.Pending || fmt.Sprint(v.Volume(snapshot).PendingClones) != fmt.Sprint([]block.VolumeID{volumeID}) {
		t.Errorf("the revert was not repeated: %v", v.Volume(volumeID))
	}
}
