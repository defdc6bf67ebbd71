package storagenode

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica"
)

func TestLargestImages(t *testing.T) {
	disks := []replica.Report{
		{Used: map[block.VolumeID]int64{imageID(1): 1, imageID(2): 5, imageID(3): 5}},
		{Used: map[block.VolumeID]int64{imageID(4): 9}},
	}
	want := []imageUsage{{&disks[1], imageID(4), 9}, {&disks[0], imageID(2), 5}}
	if got := largestImages(disks, 2); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
