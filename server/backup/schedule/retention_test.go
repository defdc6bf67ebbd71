package schedule

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func (w *world) passHours(n int) {
	for range n {
		w.pass(time.Hour)
	}
}

func TestRetentionSparesTheBackupOfAnyRestore(t *testing.T) {
	for _, l := range []*metapb.Load{{Target: "offsite", Backup: "b1"}, {Origin: "backup b1"}, {Origin: "backup b1 in place"}} {
		if l.BackupID() != "b1" {
			t.Errorf("%v is not recognised as a restore of b1 alone", l)
		}
	}
}

func TestSnapshotRetention(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "1h", SnapshotKeep: 2})
	manual := w.add(&metapb.CreateVolume{Name: "db-snapshot-20000101-000000", Source: db.GetId(), Snapshot: true})
	w.passHours(1)
	attachment, err := w.attach(w.snapshots()[1], "reader")
	w.check(err)
	w.passHours(4)
	w.wantSnapshots("00:00", "01:00", "04:00", "05:00")

	for _, id := range []string{manual.GetId(), w.snapshots()[2].GetId(), db.GetId()} { // as a stale view might
		_, err := w.CommitSchedule(t.Context(), &metapb.ScheduleCommand{VolumeId: id, Step: &metapb.ScheduleCommand_Expire_{Expire: &metapb.ScheduleCommand_Expire{}}})
		if !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("expiring %s: %v", id, err)
		}
	}
	w.check(w.Detach(t.Context(), attachment))
	w.pass(sweepEvery)
	w.wantSnapshots("00:00", "04:00", "05:00")

	w.set(db, &metapb.Policy{SnapshotSchedule: metapb.NoSchedule, SnapshotKeep: 1})
	w.passHours(2)
	w.wantSnapshots("00:00", "04:00", "05:00")
	if s := jobs.VolumeOf(w.state.View(), db.GetId()).GetSchedules(); s != nil {
		t.Errorf("without a schedule, the state is %v", s)
	}
}

func TestBackupRetention(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h", BackupKeep: 2})
	w.passHours(3)
	w.wantBackups("default", "02:00", "03:00")
	w.wantSnapshots()

	w.set(db, &metapb.Policy{BackupKeep: 1})
	w.intercept = func(context.Context, *metapb.Volume) error { return block.ErrIO }
	w.passHours(1)
	w.wantBackups("default", "02:00", "03:00") // no newer one has succeeded

	w.intercept = nil
	restored := w.add(&metapb.CreateVolume{Name: "copy", Load: &metapb.Load{Target: "gone", Backup: w.stateOf(db, backups).GetLast().GetBackupId()}})
	w.pass(time.Minute)
	w.wantBackups("default", "03:00", "04:00")
	w.delete(restored.GetId())

	guarded := w.targets["default"]
	guarded.MinAge = 7 * 24 * time.Hour
	w.targets["default"], w.targets["other"] = guarded, w.newTarget()
	w.passHours(1)
	w.wantBackups("default", "03:00", "04:00", "05:01")

	w.set(db, &metapb.Policy{BackupTarget: "other"})
	w.pass(0)
	w.wantSnapshots()
	w.passHours(1)
	w.wantBackups("other", "06:01")
	w.wantBackups("default", "03:00", "04:00", "05:01")
}

func TestExpiredBackups(t *testing.T) {
	at := func(hour int) time.Time { return time.Unix(int64(hour)*3600, 0) }
	var list []backup.Backup
	for hour, change := range []func(*backup.Backup){
		func(b *backup.Backup) { b.ID = "old" },
		func(b *backup.Backup) { b.ID, b.Suspect = "old and suspect", true },
		func(b *backup.Backup) { b.ID, b.Schedule = "manual", "" },
		func(b *backup.Backup) { b.ID, b.ClusterID = "of another cluster", "c2" },
		func(b *backup.Backup) { b.ID, b.VolumeID = "of another volume", "v2" },
		func(b *backup.Backup) { b.ID, b.State = "unreadable", backup.Unreadable },
		func(b *backup.Backup) { b.ID, b.FinishedAt = "finished recently", at(100) },
		func(b *backup.Backup) { b.ID, b.State, b.StartedAt = "started recently", backup.Unfinished, at(100) },
		func(b *backup.Backup) { b.ID, b.State, b.Schedule = "manual and unfinished", backup.Unfinished, "" },
		func(b *backup.Backup) { b.ID, b.Schedule = "of another policy", b.Schedule+"/cluster/1" },
		func(b *backup.Backup) {
			b.ID, b.State, b.Schedule = "left by it", backup.Unfinished, b.Schedule+"/cluster/1"
		},
		func(b *backup.Backup) { b.ID = "second" },
		func(b *backup.Backup) { b.ID, b.Suspect = "suspect", true },
		func(b *backup.Backup) { b.ID, b.State = "abandoned", backup.Unfinished },
		func(b *backup.Backup) { b.ID = "newest" },
		func(b *backup.Backup) { b.ID, b.State = "of a later leader", backup.Unfinished },
	} {
		b := backup.Backup{State: backup.Finished, StartedAt: at(hour), Snapshot: backup.Snapshot{ClusterID: "c", VolumeID: "v", Schedule: jobs.ScheduleLabel, TakenAt: at(hour)}}
		change(&b)
		list = append(list, b)
	}
	newest := &list[len(list)-2]
	for want, p := range map[string]metapb.SchedulePolicy{
		"abandoned, left by it, old and suspect, old":                    {Keep: 2},
		"abandoned, left by it":                                          {Keep: 2, From: &metapb.BackupPolicy{CreatedAt: 1}},
		"abandoned, left by it, of another policy, old and suspect, old": {Keep: 2, From: &metapb.BackupPolicy{CreatedAt: 2}, Adopted: true},
		"abandoned, suspect, second, left by it, old and suspect, old":   {},
	} {
		if got := strings.Join(expiredBackups(list, *newest, p, olderThan(at(50))), ", "); got != want {
			t.Errorf("with %+v: got %q, want %q", p, got, want)
		}
	}
	newest.Suspect = true
	if got := expiredBackups(list, *newest, metapb.SchedulePolicy{Keep: 1}, olderThan(at(50))); slices.Contains(got, "second") || slices.Contains(got, "newest") {
		t.Errorf("the last good backup or the newest is among %q", got)
	}
}

func TestSnapshotsOfADeletedVolume(t *testing.T) {
	w := newKeepingWorld(t)
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "2h", BackupSchedule: "1h"})
	w.passHours(3)
	w.wantSnapshots("03:00", "02:00")
	_, err := w.attach(w.snapshots()[0], metadata.BackupConsumer) // as a killed leader leaves it
	w.check(err)
	w.delete(db.GetId())
	w.pass(sweepEvery)
	w.wantEvents(metadata.SnapshotOrphaned, 1, "24 hours")
	w.newLeader()
	w.pass(metadata.OrphansKept - time.Second)
	w.wantSnapshots("02:00")
	w.pass(sweepEvery)
	w.wantSnapshots()
	w.wantBackups("default", "01:00", "02:00", "03:00")
}

func TestRetentionWaitsAfterQuorumRecovery(t *testing.T) {
	w := newKeepingWorld(t)
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "1h", SnapshotKeep: 1, BackupSchedule: "1h", BackupKeep: 1})
	w.passHours(1)
	recovered, err := metadata.NewEpoch(w.state.View(), metadata.Epoch{Number: 1, Keep: []string{"n1"}})
	w.check(err)
	w.state.Restore(recovered)
	w.passHours(1)
	w.wantSnapshots("01:00", "01:00") // the volume is closed

	for _, vol := range recovered.Volumes(metadata.Position{}, 0) {
		open := &metapb.RecoveryCommand_Open_{Open: &metapb.RecoveryCommand_Open{Version: vol.GetVersion(), Size: vol.GetSize()}}
		w.must(&metapb.Command{Kind: &metapb.Command_Recovery{Recovery: &metapb.RecoveryCommand{VolumeId: vol.GetId(), Step: open}}})
	}
	w.pass(0)
	w.wantSnapshots("02:00", "01:00", "02:00")
	w.wantBackups("default", "01:00", "02:00")

	w.set(db, &metapb.Policy{BackupKeep: 1})
	w.passHours(1)
	w.wantSnapshots("03:00", "01:00", "02:00", "03:00")
	w.wantBackups("default", "03:00")
}
