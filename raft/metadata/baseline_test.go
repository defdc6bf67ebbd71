package metadata

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (l revertLab) beginBackup(snapshot, series string, level uint32) *metapb.Command {
	c := &metapb.CreateVolume{Id: id(snapshot), Name: snapshot, Source: id("v1"), Snapshot: true, Policy: l.db().Policy, BackupSeries: series}
	return &metapb.Command{Level: level, Kind: &metapb.Command_CreateVolume{CreateVolume: c}}
}

// finishSnapshot completes the pending snapshot of v1.
func (l revertLab) finishSnapshot(snapshot string, identical bool) {
	l.test.Helper()
	l.do("take-cut v1 "+snapshot, "finish-cut v1 "+snapshot)
	l.edit(snapshot).Source.Identical = identical
}

func (l revertLab) hasBaselines(want string) {
	l.test.Helper()
	var got []string
	for _, b := range l.db().Baselines {
		got = append(got, fmt.Sprintf("%s:%s/%d", b.Series, named(b.SnapshotId), b.Generation))
	}
	if strings.Join(got, " ") != want {
		l.test.Errorf("the baselines are %q, want %q", got, want)
	}
}

func TestBaselinesOfManualBackups(t *testing.T) {
	l := newRevertLab(t)
	backUp := func(snapshot, series string, identical bool) {
		l.once(l.beginBackup(snapshot, series, Level))
		l.finishSnapshot(snapshot, identical)
		l.once(releaseOf(snapshot))
		l.do("delete " + snapshot)
	}
	l.rejects(l.beginBackup("v5", "a", OldestLevel), block.ErrUnavailable)
	backUp("v5", "a", true)
	backUp("v6", "b", true)
	backUp("v7", "a", true)
	backUp("v8", "a", false)
	l.hasBaselines("b:v6/1 a:v7/1")
	backUp("v9", "c", true)
	backUp("v10", "d", true)
	backUp("v11", "e", true)
	l.hasBaselines("a:v7/1 c:v9/1 d:v10/1 e:v11/1")

	l.once(l.beginBackup("v12", "a", Level))
	l.finishSnapshot("v12", true)
	l.once(l.beginBackup("v13", "b", Level))
	l.do("cut v14 of=v1 name=plain snapshot")
	pending := l.View().Map(volumeID("v1")).PendingClones
	if got := named(strings.Join(slices.Sorted(slices.Values(pending[0].Baselines)), " ")); len(pending[0].Baselines) != 6 ||
		!strings.Contains(got, "v12") || !strings.Contains(got, "v7") || pending[1].Baselines != nil {
		t.Errorf("the primary keeps %s for a backup, and %v for another snapshot", got, pending[1].Baselines)
	}
	if old := l.View().AtOldestLevel(); old.Volume(volumeID("v1")).Baselines != nil || old.Volume(volumeID("v12")).Source.Baseline != nil {
		t.Error("the last release would meet a baseline")
	}
}

func TestScheduledBackupKeepsItsSnapshotOnlyWithoutABaseline(t *testing.T) {
	for name, c := range map[string]struct {
		level              uint32
		change             func(*volume)
		baselines, expired string
	}{
		"identical replicas":       {Level, func(*volume) {}, "schedule:v5/1", "v5"},
		"replicas that may differ": {Level, func(s *volume) { s.Source.Identical = false }, "", ""},
		"an accepted loss":         {Level, func(s *volume) { s.CacheEpoch++ }, "", ""},
		"during an upgrade":        {OldestLevel, func(*volume) {}, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			timing := &metapb.ScheduleTiming{Schedule: "1h", DueAt: 1}
			l.db().Policy.BackupSchedule, l.db().Policy.BackupTarget = "1h", "default"
			step := func(s *metapb.ScheduleCommand) {
				s.VolumeId, s.Kind = id("v1"), backupSchedule
				l.rejects(&metapb.Command{Level: c.level, Kind: &metapb.Command_Schedule{Schedule: s}}, nil)
			}
			step(&metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Plan_{Plan: &metapb.ScheduleCommand_Plan{Timing: timing}}})
			step(&metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Begin_{Begin: &metapb.ScheduleCommand_Begin{SnapshotId: id("v5"), Name: "backup"}}})
			l.finishSnapshot("v5", true)
			c.change(l.edit("v5"))
			l.expires(1, "")
			step(&metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Finish_{Finish: &metapb.ScheduleCommand_Finish{SnapshotId: id("v5"), Next: timing}}})
			l.hasBaselines(c.baselines)
			l.expires(1, c.expired)
		})
	}
}
