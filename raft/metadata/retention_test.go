package metadata

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// scheduleSnapshots makes a volume keep one snapshot, and marks snapshots as those of its schedule.
func (l revertLab) scheduleSnapshots(source string, snapshots ...string) {
	v := l.edit(source)
	v.Policy.SnapshotSchedule, v.Policy.SnapshotKeep = "1h", 1
	v.Schedules = &metapb.Schedules{Snapshot: &metapb.ScheduleState{}, Backup: &metapb.ScheduleState{}}
	l.madeBy(snapshotSchedule, snapshots...)
}

func (l revertLab) madeBy(kind metapb.ScheduleKind, snapshots ...string) {
	for _, s := range snapshots {
		l.edit(s).Schedules = &metapb.Schedules{MadeBy: kind}
	}
}

// expires requires that the leader finds exactly some snapshots expired, and that the state machine
// deletes no others.
func (l revertLab) expires(now int64, want string) {
	l.test.Helper()
	expired, _ := l.View().Retention(time.Unix(0, now))
	for v := range values(l.View().volumes) {
		step := &metapb.ScheduleCommand{VolumeId: v.Id, Step: &metapb.ScheduleCommand_Expire_{Expire: &metapb.ScheduleCommand_Expire{}}}
		over := strings.Contains(want, named(v.Id))
		after, r := l.View().step(l.View().Index()+1, &metapb.Command{Level: Level, Time: now, Kind: &metapb.Command_Schedule{Schedule: step}})
		if found, gone := slices.Contains(expired, v.Volume), after.Volume(v.id) == nil; found != over || gone != over || (r.Err == nil) != over {
			l.test.Errorf("%s: expired %t, deleted %t (%v); want %t", named(v.Id), found, gone, r.Err, over)
		}
	}
}

// The schedule of v1 keeps one snapshot, and has made v2, v3 and v4, in that order.
func TestRetentionRules(t *testing.T) {
	const now = int64(10 * OrphansKept)
	job := func(snapshot string) *metapb.ScheduledJob { return &metapb.ScheduledJob{SnapshotId: id(snapshot)} }
	for name, c := range map[string]struct {
		lines   []string
		change  func(revertLab)
		expired string
	}{
		"keep 1": {nil, given(), "v2 v3"},
		"keep 2": {nil, func(l revertLab) { l.db().Policy.SnapshotKeep = 2 }, "v2"},
		"they have only dates": {nil, func(l revertLab) {
			for date, s := range []string{"v4", "v2", "v3"} {
				l.edit(s).Created, l.edit(s).CreatedAt = nil, int64(date)
			}
		}, "v2 v4"},
		"a user made the oldest":        {nil, func(l revertLab) { l.edit("v2").Schedules = nil }, "v3"},
		"a user made the newest":        {nil, func(l revertLab) { l.edit("v4").Schedules = nil }, "v2"},
		"the schedule was removed":      {nil, func(l revertLab) { l.db().Policy.SnapshotSchedule = "" }, ""},
		"retention is suspended":        {nil, func(l revertLab) { l.db().Schedules.Snapshot.RetentionSuspended = true }, ""},
		"the clock went back":           {nil, func(l revertLab) { l.db().Schedules.Snapshot.Last = job("v2") }, "v3"},
		"a job is running":              {nil, func(l revertLab) { l.db().Schedules.Snapshot.Running = job("v4") }, "v2"},
		"a job was abandoned":           {[]string{"cut v5 of=v1 name=s snapshot"}, func(l revertLab) { l.madeBy(snapshotSchedule, "v5") }, "v2 v3 v5"},
		"a snapshot is closed":          {nil, closing("v4"), "v2"},
		"the volume is closed":          {nil, closing("v1"), ""},
		"the volume is deleted":         {nil, func(l revertLab) { l.db().Deletion = &metapb.Deletion{} }, ""},
		"the volume is restored":        {nil, func(l revertLab) { l.db().Load = &metapb.Load{} }, ""},
		"the volume is a pending clone": {nil, func(l revertLab) { l.db().Source = &metapb.Source{Pending: true} }, ""},
		"the volume is reverted":        {[]string{"revert v1 v3"}, given(), ""},
		"a clone has a newer snapshot": {[]string{"cut v5 of=v1 name=c", "take-cut v1 v5", "finish-cut v1 v5",
			"grant v5", "takeover v5 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)", "cut v6 of=v5 name=s snapshot", "take-cut v5 v6", "finish-cut v5 v6"},
			func(l revertLab) { l.scheduleSnapshots("v5", "v6") }, "v2 v3"},
		"backups keep their base": {nil, func(l revertLab) { l.madeBy(backupSchedule, "v3", "v4"); l.db().Schedules.Backup.Last = job("v3") }, "v4"},
		"the volume is gone": {[]string{"delete v1"}, func(l revertLab) {
			l.edit("v3").Schedules.OrphanedAt, l.edit("v4").Schedules.OrphanedAt = now-int64(OrphansKept)+1, now-int64(OrphansKept)
		}, "v4"},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			if l.do(c.lines...); l.db() != nil {
				l.scheduleSnapshots("v1")
			}
			l.madeBy(snapshotSchedule, "v2", "v3", "v4")
			c.change(l)
			l.expires(now, c.expired)
		})
	}
}

func TestRetentionNeedsAVolume(t *testing.T) {
	if Schedulable(nil) {
		t.Error("schedules may delete the copies of a volume that is gone")
	}
}

func TestRetentionOfPartialGroups(t *testing.T) {
	for partial, want := range map[string]string{"v4": "v2", "v3 v4": "v3", "v3": "v3 v2", "v2 v4": "v2"} {
		l := newRevertLab(t)
		l.scheduleSnapshots("v1", "v2", "v3", "v4")
		for s := range strings.FieldsSeq(partial) {
			l.edit(s).Source.Group = &metapb.SnapshotGroup{Id: s, Size: 2, Omitted: []string{"log"}}
		}
		if expired, _ := l.View().Retention(time.Unix(0, 0)); idsOf(expired) != want {
			t.Errorf("with %s in partial groups, %q expire, want %q", partial, idsOf(expired), want)
		}
	}
}

func idsOf(volumes []*metapb.Volume) (ids string) {
	for _, v := range volumes {
		ids += " " + named(v.Id)
	}
	return strings.TrimSpace(ids)
}

func TestRetentionDeletesOnlyWholeGroups(t *testing.T) {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 1)
	l.madeBy(backupSchedule, "v4", "v5", "v6")
	l.expires(0, "v4 v5 v6")
	l.edit("v2").Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Last: &metapb.ScheduledJob{SnapshotId: id("v5")}}}
	l.expires(0, "")
}

func TestRetentionOrphansOnlyScheduledSnapshotsOfDeletedVolumes(t *testing.T) {
	const now = 7
	for name, c := range map[string]struct {
		change  func(revertLab)
		state   *metapb.Schedules // of v3
		orphans string
		err     error
		since   int64
	}{
		"the volume is gone":  {given("delete v1"), &metapb.Schedules{MadeBy: snapshotSchedule}, "v3", nil, now},
		"the volume exists":   {given(), &metapb.Schedules{MadeBy: snapshotSchedule}, "", block.ErrPrecondition, 0},
		"a user made it":      {given("delete v1"), nil, "", block.ErrPrecondition, 0},
		"it is marked before": {given("delete v1"), &metapb.Schedules{MadeBy: snapshotSchedule, OrphanedAt: 1}, "", nil, 1},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			c.change(l)
			l.madeBy(backupSchedule, "v4")
			l.edit("v3").Schedules = c.state
			_, orphans := l.View().Retention(time.Unix(0, now))
			step := &metapb.ScheduleCommand{VolumeId: id("v3"), Step: &metapb.ScheduleCommand_Orphan_{Orphan: &metapb.ScheduleCommand_Orphan{}}}
			after := l.preview(&metapb.Command{Level: Level, Time: now, Kind: &metapb.Command_Schedule{Schedule: step}}, c.err)
			if since := after.Volume(volumeID("v3")).Schedules.GetOrphanedAt(); idsOf(orphans) != c.orphans || since != c.since {
				t.Errorf("the new orphans are %q, and v3 is one since %d", idsOf(orphans), since)
			}
		})
	}
}
