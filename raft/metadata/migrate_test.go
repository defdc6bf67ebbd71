package metadata

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestBatchMovesAllGroupsOrNone(t *testing.T) {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init", "node n1 rack=r1 disks=d1:100GiB", "node n2 rack=r2 disks=d2:100GiB", "create v1 name=db replicas=1 size=4GiB",
		"grant v1", "takeover v1 members=(d1:in:b1/p1/i1)", "commit v1 runs=(0:d1, 1:d1, 2:d1)")
	onTarget := func() (groups []uint32) {
		for group := range l.View().ExtentGroups(volumeID("v1")) {
			if group.Disks[0] != l.View().Disks()[0].Id {
				groups = append(groups, group.Index)
			}
		}
		return groups
	}
	const move = "move v1 run=0:d2 sealed=d2:in:b1/p1/i2 "
	l.refuses(move+"further=(2, 3)", block.ErrPrecondition, "extent group 3")
	l.refuses(move+"further=2 level=12", block.ErrUnavailable, "feature level 13")
	if moved := onTarget(); moved != nil {
		t.Fatalf("refused commands have moved the groups %v", moved)
	}
	if l.do(move + "further=2"); !slices.Equal(onTarget(), []uint32{0, 2}) {
		t.Errorf("the groups %v have moved", onTarget())
	}
}
