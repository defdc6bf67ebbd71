package schedule

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

const month = 30 * units.Day

// tick does what the service does every second.
func (w *world) tick() {
	if w.state.View().Settings().GetClock().TickDue(w.clock()) {
		testkit.Must(w.CommitSchedule(w.Context(), &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Tick_{Tick: &metapb.ScheduleCommand_Tick{}}}))
	}
}

// run lets time pass with a leader that keeps the clock record.
func (w *world) run(d time.Duration) {
	const step = 10 * time.Minute
	for range d / step {
		w.skip(step)
		w.tick()
		w.pass(0)
	}
}

// jump restarts the leader with another time.
func (w *world) jump(d time.Duration) {
	w.tick()
	w.skip(d)
	w.newLeader()
	w.tick()
	w.pass(0)
}

func (w *world) backups() []backup.Backup {
	return testkit.Must(testkit.Must(backup.OpenOrCreate(w.Context(), w.targets["default"].Target)).List(w.Context(), ""))
}

func TestSchedulesContinueAfterTheClockWasAhead(t *testing.T) {
	for _, policy := range []*metapb.Policy{{BackupSchedule: "1h"}, {BackupSchedule: "@hourly", ScheduleGroup: "app"}, {SnapshotSchedule: "@hourly"}} {
		w, kind := newWorld(t), map[bool]metapb.ScheduleKind{true: snapshots, false: backups}[policy.BackupSchedule == ""]
		db, log := w.create("db", policy), w.create("log", policy)
		w.pass(month)
		late := w.create("planned while ahead", &metapb.Policy{SnapshotSchedule: "1h"})
		w.newLeader()
		w.pass(time.Minute - month)
		w.pass(0)
		for hour := range 2 {
			for _, vol := range []*metapb.Volume{db, log} {
				if began := time.Unix(0, w.stateOf(vol, kind).GetLast().GetStartedAt()); !began.Equal(w.now) {
					t.Fatalf("%v: %d hours later, the last job of %s began at %v", policy, hour, vol.Name, began)
				}
			}
			w.pass(time.Hour)
		}
		if w.stateOf(late, snapshots).GetLast() == nil {
			t.Error("a schedule that was planned meanwhile has not run")
		}
	}
}

func TestJobThatFailedInTheFutureIsRetriedWithPauses(t *testing.T) {
	w, attempts := newWorld(t), 0
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.intercept = func(context.Context, *metapb.Volume) error { attempts++; return block.ErrIO }
	w.pass(month)
	w.pass(-month)
	if w.pass(time.Second); attempts != 2 {
		t.Errorf("%d attempts, want one before and one after the jump", attempts)
	}
	w.intercept = nil
	w.pass(time.Minute)
	if w.pass(time.Second); w.stateOf(db, backups).GetLast().GetStartedAt() > w.now.UnixNano() || len(w.backups()) != 2 {
		t.Errorf("no new backup follows the resumed one: %v", w.stateOf(db, backups))
	}
}

func TestRetentionKeepsTheNewestWhateverTheirDates(t *testing.T) {
	for _, jump := range []time.Duration{month, -month} {
		w := newWorld(t)
		w.skip(2 * month) // the repository's dates are real ones
		db := w.create("db", &metapb.Policy{BackupSchedule: "1h", BackupKeep: 2, SnapshotSchedule: "1h", SnapshotKeep: 2})
		var made, taken []string
		for _, d := range []time.Duration{0, jump, -jump, 0} {
			w.jump(d)
			w.run(time.Hour)
			made, taken = append(made, w.stateOf(db, backups).GetLast().GetBackupId()), append(taken, w.stateOf(db, snapshots).GetLast().GetSnapshotId())
		}
		if list := w.backups(); len(list) != 2 || list[0].ID != made[2] || list[1].ID != made[3] {
			t.Errorf("after a jump of %v, %v remain of %v", jump, goodIDs(list), made)
		}
		if len(w.snapshots()) != 2 || jobs.VolumeOf(w.state.View(), taken[2]) == nil {
			t.Errorf("after a jump of %v, the snapshots are %v", jump, w.snapshots())
		}
	}
}

func TestClockThatIsAheadExpiresNothingEarly(t *testing.T) {
	for name, change := range map[string]func(*world, *metapb.Policy){
		"the minimum age": func(w *world, _ *metapb.Policy) {
			guarded := w.targets["default"]
			guarded.MinAge = 7 * units.Day
			w.targets["default"] = guarded
		},
		"a tier": func(_ *world, p *metapb.Policy) { p.BackupKeepDaily = new(uint32(3)) },
	} {
		w, policy := newWorld(t), &metapb.Policy{BackupSchedule: "0 23 * * *", BackupKeep: 1}
		change(w, policy)
		w.create("db", policy)
		w.run(2 * units.Day)
		before := goodIDs(w.backups())
		w.jump(month)
		w.jump(month)
		if after := goodIDs(w.backups()); len(before) != 2 || len(after) != 4 || !slices.Equal(after[:2], before) {
			t.Errorf("%s: %v became %v", name, before, after)
		}
	}
}

func TestOrphanedSnapshotsOutlastAJump(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "1h"})
	w.run(time.Hour)
	w.delete(db.GetId())
	w.run(time.Hour)
	w.jump(month)
	w.run(22 * time.Hour)
	w.wantSnapshots("01:00")
	w.run(2 * time.Hour)
	w.wantSnapshots()
}

func TestStandbyFollowsPositions(t *testing.T) {
	w := newWorld(t)
	w.intercept = func(context.Context, *metapb.Volume) error { return nil }
	repository := testkit.Must(backup.OpenOrCreate(t.Context(), w.targets["default"].Target))
	vol := w.add(&metapb.CreateVolume{Name: "copy", Load: &metapb.Load{
		Target: "default", Standby: &metapb.Standby{SourceId: "source", SourceName: "db", Interval: int64(time.Minute)},
	}})
	for i, offset := range []time.Duration{0, month, 0, -month, 0} {
		s := backup.Snapshot{VolumeID: "source", SnapshotID: fmt.Sprint(i), TakenAt: w.now.Add(offset), Size: 1 << 20}
		s.Position = succession.Position{Index: uint64(i)}
		b := testkit.Must(repository.Create(t.Context(), s, oneBlock{}, backup.CreateOptions{}))
		w.passHours(2)
		l := jobs.VolumeOf(w.state.View(), vol.GetId()).GetLoad()
		if l.GetStandby().GetApplied().GetBackup() != b.ID || strings.Contains(l.GetFailure(), "in the future") != (offset > 0) {
			t.Fatalf("after backup %d, the load is %v", i, l)
		}
		testkit.Must(repository.Delete(t.Context(), b.ID, nil))
	}
}
