package metadata

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// markingOut marks d2 out for some snapshots. If it has missed them, it never had their data.
func markingOut(missed bool, snapshots ...string) func(revertLab) {
	return func(l revertLab) {
		for _, s := range snapshots {
			m := l.edit(s).record(id("d2"))
			if m.State = metapb.Replica_OUT; missed {
				m.Incarnation = nil
			}
		}
	}
}

func expiryOf(snapshot string) *metapb.Command {
	step := &metapb.ScheduleCommand{VolumeId: snapshot, Step: &metapb.ScheduleCommand_Expire_{Expire: &metapb.ScheduleCommand_Expire{}}}
	return &metapb.Command{Level: 11, Kind: &metapb.Command_Schedule{Schedule: step}}
}

// The schedule of v1 keeps one snapshot, and has made v3, v4 and v5, in that order.
func TestRetentionKeepsTheReferenceOfAResync(t *testing.T) {
	disk := func(change func(*metapb.Disk)) func(revertLab) {
		return func(l revertLab) { change(l.View().registered(id("d2")).Disk) }
	}
	for name, c := range map[string]struct {
		changes       changes
		kept, expired string
	}{
		"in sync":                  {nil, "", "v4 v3"},
		"one is missed":            {changes{markingOut(true, "v5")}, "v4", "v3"},
		"two are missed":           {changes{markingOut(true, "v4", "v5")}, "v3", "v4"},
		"all are missed":           {changes{markingOut(true, "v3", "v4", "v5")}, "", "v4 v3"},
		"the reference is out too": {changes{markingOut(true, "v5"), markingOut(false, "v4")}, "v4", "v3"},
		"the newest is only out":   {changes{markingOut(false, "v5")}, "", "v4 v3"},
		"a newer one has arrived":  {changes{markingOut(true, "v4")}, "", "v4 v3"},
		"no rebuild has a target":  {changes{markingOut(true, "v5"), disk(func(d *metapb.Disk) { d.Lost = true })}, "v4", "v3"},
		"the disk has failed":      {changes{markingOut(true, "v5"), disk(func(d *metapb.Disk) { d.State = metapb.Disk_FAILED })}, "", "v4 v3"},
		"it has not expired":       {changes{markingOut(true, "v5"), func(l revertLab) { l.db().Policy.SnapshotKeep = 2 }}, "", "v3"},
		"it is pending itself":     {changes{markingOut(true, "v5"), func(l revertLab) { l.edit("v4").Source.Pending = true }}, "v3", "v4"},
		"the missed one has moved": {changes{markingOut(true, "v5"), func(l revertLab) { l.edit("v5").extentGroups = l.edit("v2").extentGroups }}, "", "v4 v3"},
		"it is already kept":       {changes{markingOut(true, "v5"), func(l revertLab) { l.edit("v4").Released = true }}, "", "v3"},
		"the resync has ended":     {changes{func(l revertLab) { l.edit("v4").Released = true }}, "", "v4 v3"},
		"level 11":                 {changes{markingOut(true, "v5"), func(l revertLab) { l.View().level = 11 }}, "", "v4 v3"},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			l.do("cut v5 of=v1 name=s snapshot", "take-cut v1 v5", "finish-cut v1 v5")
			l.scheduleSnapshots("v1", "v3", "v4", "v5")
			l.db().Schedules.Snapshot.Last = &metapb.ScheduledJob{SnapshotId: id("v5")}
			for n, s := range []string{"v3", "v4", "v5"} {
				l.edit(s).Source.TakenAt = int64(n + 1)
			}
			c.changes.to(l)
			expired, _ := l.View().Retention(time.Unix(0, 0))
			var deleted []*metapb.Volume
			for _, s := range expired {
				after, r := l.View().step(l.View().Index()+1, expiryOf(s.Id))
				if testkit.Check(t, r.Err); after.lookupText(s.Id).Volume == nil {
					deleted = append(deleted, s)
				} else if again, _ := after.Retention(time.Unix(0, 0)); len(again) != len(expired)-1 || named(s.Id) != c.kept ||
					!after.Reclaimable(volumeID(c.kept)) {
					t.Errorf("%s is kept; then %q expire", named(s.Id), idsOf(again))
				}
			}
			if idsOf(deleted) != c.expired || len(expired)-len(deleted) != len(strings.Fields(c.kept)) {
				t.Errorf("%q expire and %q are deleted; want %q deleted and %q kept", idsOf(expired), idsOf(deleted), c.expired, c.kept)
			}
			if l.View().ServesResync(volumeID("v1")) || l.View().ServesResync(block.VolumeID{}) {
				t.Error("only a snapshot can serve a resync")
			}
		})
	}
}

func TestRetentionKeepsNoNeedlessReference(t *testing.T) {
	l := newRevertLab(t)
	l.edit("v3").Source.TakenAt, l.edit("v4").Source.TakenAt = 1, 2
	markingOut(true, "v4")(l)
	if !l.View().keptForResync(l.edit("v3")) {
		t.Error("v3 is not kept")
	}
	if l.edit("v4").Source.Pending = true; l.View().ServesResync(volumeID("v3")) {
		t.Error("v3 serves the resync of a pending snapshot")
	}
	l.edit("v4").Source.Pending = false
	source := l.edit("v4").Source.VolumeId
	if l.edit("v4").Source.VolumeId = id("v3"); l.View().ServesResync(volumeID("v3")) {
		t.Error("v3 serves the resync of another source's snapshot")
	}
	l.edit("v4").Source.VolumeId = source
	l.View().volumes = l.View().volumes.Delete(volumeID("v1"))
	if l.View().keptForResync(l.edit("v3")) {
		t.Error("v3 outlives the grace period of its deleted volume")
	}
}
