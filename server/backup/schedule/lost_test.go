package schedule

import (
	"context"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

var backupFaults = map[string]func(*world, backup.Backup){
	"records removed":  (*world).removeRecords,
	"records damaged":  (*world).damage,
	"manifest removed": (*world).unfinish,
	"objects removed":  (*world).removeObjects,
	"suspect":          (*world).suspect,
}

// wantRestorable fails unless the evidence of a volume is its last backup, and that is intact.
func (w *surveyed) wantRestorable(vol *metapb.Volume) {
	w.Helper()
	e := w.evidence(vol)
	if _, err := testkit.Must(w.open(jobs.Read)).Verify(w.Context(), e.GetBackupId(), nil); err != nil || e.GetBackupId() != w.lastBackup(vol).ID || e.GetLostBackupId() != "" {
		w.Fatalf("the evidence of %s is {%v}: %v", vol.GetName(), e, err)
	}
}

func TestLostBackupIsReplacedOnce(t *testing.T) {
	for name, fault := range backupFaults {
		for _, group := range []string{"", "shop"} {
			t.Run(name+" "+group, func(t *testing.T) {
				w, policy := newSurveyed(t), &metapb.Policy{BackupSchedule: "1d", ScheduleGroup: group}
				db, log := w.create("db", policy), w.create("log", policy)
				w.passInGroup(units.Day)
				w.passInGroup(units.Day)
				w.wait(time.Hour)
				lost, timing := w.lastBackup(db), w.stateOf(db, backups).GetTiming()
				fault(w.world, lost)
				w.live(5 * time.Minute)
				w.wantRestorable(db)
				w.live(2 * checkEvery)
				w.wantEvents(metadata.BackupLost, 1, lost.ID)
				w.wantEvents(metadata.BackupFinished, map[string]int{"": 5, "shop": 6}[group])
				for _, vol := range []*metapb.Volume{db, log} {
					if w.wantRestorable(vol); !proto.Equal(w.stateOf(vol, backups).GetTiming(), timing) {
						t.Errorf("the timing {%v} became {%v}", timing, w.stateOf(vol, backups).GetTiming())
					}
				}
			})
		}
	}
}

func TestEvidenceFallsBackToAnOlderBackup(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", nil)
	older := w.store(db, nil)
	w.skip(time.Hour)
	newer := w.store(db, nil)
	w.wait(0)
	for _, c := range []struct{ damaged, good backup.Backup }{{newer, older}, {older, backup.Backup{}}} {
		w.removeObjects(c.damaged)
		if w.wait(checkEvery); w.evidence(db).GetBackupId() != c.good.ID || w.evidence(db).GetLostBackupId() != newer.ID {
			t.Errorf("the evidence is {%v}, want the backup %q", w.evidence(db), c.good.ID)
		}
	}
}

func TestFailedReplacementDoesNotWaitForItsGroup(t *testing.T) {
	w, policy := newSurveyed(t), &metapb.Policy{BackupSchedule: "1d", ScheduleGroup: "shop"}
	db := w.create("db", policy)
	w.create("log", policy)
	w.passInGroup(units.Day)
	w.removeObjects(w.lastBackup(db))
	w.wait(time.Hour)
	mount := w.unmount("default", repositoryFaults["missing"])
	w.pass(0)
	w.wantEvents(metadata.BackupFailed, 1)
	mount()
	w.live(time.Minute)
	w.wantRestorable(db)
}

// The survey sees the job's predecessor in the metadata and in the catalog, but no longer in the target.
func TestRetentionDuringASurveyLosesNothing(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1})
	w.passHours(1)
	w.wait(0)
	w.skip(checkEvery)
	made := w.store(db, nil)
	testkit.Must(testkit.Must(w.open(jobs.Read)).Delete(t.Context(), w.lastBackup(db).ID, nil))
	w.wait(0)
	if w.wantEvents(metadata.BackupLost, 0); w.evidence(db).GetBackupId() != made.ID || w.evidence(db).GetLostBackupId() != "" {
		t.Errorf("the evidence is {%v}", w.evidence(db))
	}
}

// A job whose scrub finds damage stores its snapshot again, and a user may back up the same snapshot.
// The ids decide the order of such backups, so the test has many.
func TestBackupsOfOneSnapshotDisplaceNothing(t *testing.T) {
	w := newSurveyed(t)
	for _, name := range []string{"a", "b", "c", "d", "e", "f", "g", "h"} {
		w.create(name, &metapb.Policy{BackupSchedule: "1d"})
	}
	w.pass(units.Day)
	repository := testkit.Must(w.open(jobs.Read))
	for _, damaged := range []bool{true, false} {
		for _, b := range slices.DeleteFunc(w.backups(), func(b backup.Backup) bool { return !b.Good() }) {
			if twin := testkit.Must(repository.Create(t.Context(), b.Snapshot, oneBlock{}, backup.CreateOptions{Full: true})); damaged {
				w.suspect(twin)
			}
		}
		w.survey()
		w.wantEvents(metadata.BackupLost, 0)
	}
}

func TestReplacementIsRepeatedIfAJobEndsMeanwhile(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.passHours(1)
	stale := w.state.View()
	w.passHours(1)
	w.suspect(w.lastBackup(db))
	w.surveyor.View = func() *metadata.View { return stale }
	w.wait(0)
	w.surveyor.View = w.state.View
	w.live(time.Minute)
	w.wantRestorable(db)
}

func TestTargetThatLosesEveryBackupCausesNoFlood(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1d"})
	w.pass(units.Day)
	made := map[string]bool{}
	for range time.Hour / (30 * time.Second) {
		if last := w.lastBackup(db); !made[last.ID] {
			made[last.ID] = true
			w.removeRecords(last)
		}
		w.wait(30 * time.Second)
		w.pass(0)
	}
	if len(made) < 5 || len(made) > 12 {
		t.Errorf("%d backups in an hour", len(made))
	}
}

func TestRetentionKeepsTheLastGoodBackup(t *testing.T) {
	for name, policy := range map[string]*metapb.Policy{
		"keep 1": {BackupSchedule: "1h", BackupKeep: 1},
		"tiers":  {BackupSchedule: "1h", BackupKeep: 1, BackupKeepDaily: new(uint32(1)), BackupKeepWeekly: new(uint32(1))},
	} {
		for fault, damage := range map[string]func(*world, backup.Backup){"found": (*world).suspect, "not yet found": (*world).removeObjects} {
			t.Run(name+", "+fault, func(t *testing.T) {
				w := newWorld(t)
				db := w.create("db", &metapb.Policy{BackupSchedule: "1h", BackupKeep: 3})
				w.passHours(3)
				damage(w, w.lastBackup(db))
				w.set(db, policy)
				w.intercept = func(context.Context, *metapb.Volume) error { return block.ErrNoSpace }
				w.passHours(1)
				w.wantBackups("default", "02:00", "03:00")
				w.intercept = nil
				w.pass(time.Minute)
				w.wantBackups("default", "04:00")
			})
		}
	}
}

// A check marks the new backup as suspect after it has finished, and before retention runs.
func TestDamagedNewBackupDisplacesNoGoodOne(t *testing.T) {
	day := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, p := range []metapb.SchedulePolicy{{Keep: 1}, {Keep: 1, Daily: 1}, {Keep: 1, Weekly: 2, Monthly: 1}} {
		stored := []backup.Backup{backupAt(day)}
		for i := range 70 {
			damaged := backupAt(day.AddDate(0, 0, 1+i))
			damaged.Suspect = true
			stored = retain(stored, damaged, p)
		}
		if good := goodIDs(stored); len(good) != 1 {
			t.Errorf("%+v keeps the good backups %v", p, good)
		}
	}
}

func TestReturningBackupCountsAgain(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.passHours(1)
	start := w.record(w.lastBackup(db), "start")
	w.check(os.Rename(start, start+".aside"))
	w.wait(0)
	w.wait(checkEvery)
	w.check(os.Rename(start+".aside", start))
	w.wait(checkEvery)
	w.wantRestorable(db)
}

func TestVerdictCountsThatTheTargetCannotRecord(t *testing.T) {
	w := newSurveyed(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1d"})
	w.passInGroup(units.Day)
	id := w.lastBackup(db).ID
	for _, damaged := range []bool{true, false} {
		w.watch("default").verdicts.Store(id, damaged)
		if w.survey(); (w.evidence(db).GetBackupId() != id) != damaged {
			t.Errorf("damaged is %t, but the evidence is {%v}", damaged, w.evidence(db))
		}
	}
}
