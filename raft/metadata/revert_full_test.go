package metadata

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestRevertMarksAFullDiskOutOnlyIfTwoReplicasRemain(t *testing.T) {
	l := newRevertLab(t)
	l.do("revert v1 v3", "take-cut v3 v1 as=3")
	l.refuses("finish-cut v3 v1 full=d2", block.ErrPrecondition, "1 of the 2 in-sync replicas")

	const all = " members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)"
	l.do("create v5 name=three replicas=3", "grant v5", "takeover v5"+all, "commit v5 runs=(0:d1:d2:d3)",
		"cut v6 of=v5 name=monday snapshot", "take-cut v5 v6")
	l.refuses("finish-cut v5 v6 full=d2", block.ErrInvalid, "only a revert")
	l.do("finish-cut v5 v6", "grant v6", "takeover v6"+all, "revert v5 v6", "take-cut v6 v5 as=3", "finish-cut v6 v5 full=d2")
	v, _ := l.View().volumes.Get(volumeID("v5"))
	if v.reverting() || isOut(v.records[0]) || !isOut(v.records[1]) || v.records[1].Incarnation != nil {
		t.Errorf("the revert is %v, with the members %v", v.Revert, v.records)
	}
}

func TestSnapshotFinishesWithoutAFailingDisk(t *testing.T) {
	l := newRevertLab(t)
	l.do("cut v5 of=v1 name=s snapshot", "take-cut v1 v5")
	l.refuses(fmt.Sprint("finish-cut v1 v5 failed=d2 level=", OldestLevel), block.ErrUnavailable, "feature level")
	l.do("finish-cut v1 v5 failed=d2")
	if !l.edit("v5").record(id("d2")).Missed() || isOut(l.db().record(id("d2"))) {
		t.Errorf("the snapshot has the replicas %v, and its source %v", l.edit("v5").records, l.db().records)
	}
	l.do("leave v1 d2", "cut v6 of=v1 name=t snapshot", "take-cut v1 v6")
	l.refuses("finish-cut v1 v6 failed=d1", block.ErrPrecondition, "0 of the 1 in-sync replicas")
}
