package schedule

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

func TestSnapshotsFollowTheSchedule(t *testing.T) {
	w := newWorld(t)
	w.create("db", &metapb.Policy{SnapshotSchedule: "30 */2 * * *"})
	w.pass(29 * time.Minute)
	w.wantSnapshots()
	w.pass(time.Minute)
	w.pass(time.Hour)
	w.pass(time.Hour)
	w.wantSnapshots("00:30", "02:30")
	if s := w.snapshots()[1]; s.GetName() != "db-snapshot-"+w.now.UTC().Format("20060102")+"-023000" || s.GetPolicy().SetsSchedules() {
		t.Errorf("the snapshot is %v", s)
	}
	w.wantEvents(metadata.SnapshotMissed, 0)
}

func TestIdleRoundScansNoVolumes(t *testing.T) {
	w := newWorld(t)
	w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	scannedAfter := func(d time.Duration, want bool) {
		t.Helper()
		w.pass(d)
		if got := w.runner.quiet.from == w.now.UnixNano(); got != want {
			t.Fatalf("after %v, a scan is %t, want %t", d, got, want)
		}
	}
	scannedAfter(59*time.Minute, false)
	w.add(&metapb.CreateVolume{Name: "other", Policy: &metapb.Policy{}})
	scannedAfter(time.Second, true)
	scannedAfter(time.Second, false)
	scannedAfter(-2*time.Second, true)
	scannedAfter(time.Minute, true)
	w.wantBackups("default", "01:00")
}

func TestRemovedTargetIsReportedBeforeTheFirstBackup(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	delete(w.targets, "default")
	if w.pass(time.Second); w.stateOf(db, backups).GetFailure() == nil {
		t.Error("no attempt has failed")
	}
}

func TestOneJobCatchesUpAfterDowntime(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "1h"})
	w.pass(5*time.Hour + 20*time.Minute)
	w.pass(39 * time.Minute)
	w.wantSnapshots("05:20")
	w.wantEvents(metadata.SnapshotMissed, 1, `"db"`, "T01:00:00Z")
	if state := w.stateOf(db, snapshots); state.Overdue(w.now) {
		t.Errorf("it is still overdue: %v", state)
	}
	w.pass(time.Minute) // the interval keeps its phase
	w.wantSnapshots("05:20", "06:00")
}

// blockUntilCancelled makes each transfer announce itself and then wait.
func (w *world) blockUntilCancelled() <-chan *metapb.Volume {
	started := make(chan *metapb.Volume, 100)
	w.intercept = func(ctx context.Context, v *metapb.Volume) error {
		started <- v
		<-ctx.Done()
		return ctx.Err()
	}
	return started
}

func TestNewLeaderResumesTheSameBackup(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	started := w.blockUntilCancelled()
	term, end := context.WithCancel(t.Context())
	w.skip(time.Hour)
	w.runner.round(term)
	first := <-started
	version := jobs.VolumeOf(w.state.View(), db.GetId()).GetVersion()
	end()
	w.runner.wait()

	w.intercept = nil
	w.newLeader()
	w.pass(time.Minute)
	w.wantBackups("default", "01:00")
	w.wantSnapshots()
	if state := w.stateOf(db, backups); state.GetLast().GetSnapshotId() != first.GetId() || state.GetFailures() != 0 {
		t.Errorf("the state is %v, want a success with snapshot %s", state, first.GetId())
	}
	if now := jobs.VolumeOf(w.state.View(), db.GetId()).GetVersion(); now != version {
		t.Errorf("the outcome raised the version from %d to %d, which makes fenced commands stale", version, now)
	}
}

func TestFailingBackupBacksOffAndStartsAgain(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "10m"})
	w.pass(10 * time.Minute)
	w.intercept = func(context.Context, *metapb.Volume) error {
		return errors.New("no\nroute " + strings.Repeat("é", 2000))
	}
	w.pass(10 * time.Minute)
	for attempt := uint32(1); attempt < attemptsPerJob; attempt++ {
		w.pass(min(pause(attempt), 10*time.Minute) - time.Second)
		if got := w.stateOf(db, backups).GetFailure().GetAttempts(); got != attempt {
			t.Fatalf("%d attempts before the pause has ended, want %d", got, attempt)
		}
		w.wantSnapshots("00:20") // that of the running job
		w.pass(time.Second)
	}
	w.wantSnapshots()
	w.wantEvents(metadata.BackupFailed, 1, `target "default": no route`)
	w.wantEvents(metadata.BackupMissed, 1)

	w.intercept = nil
	w.pass(maxPause)
	w.wantBackups("default", "00:10", "01:05")
	if state := w.stateOf(db, backups); state.GetFailure() != nil || state.Overdue(w.now) || state.GetFailures() != attemptsPerJob {
		t.Errorf("after a success, the state is %v", state)
	}
}

func TestUnknownTargetFailsAtOnce(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "@daily", BackupTarget: "offsite"})
	w.wantEvents(metadata.BackupFailed, 1, `no backup target "offsite"`, "only default")
	w.wantSnapshots()
	w.targets["offsite"] = w.newTarget()
	w.pass(time.Minute)
	w.wantBackups("offsite", "00:01")
	if due := time.Unix(0, w.stateOf(db, backups).GetTiming().GetDueAt()); due.Sub(w.now) != 24*time.Hour-time.Minute {
		t.Errorf("the early backup moved the first regular one to %v", due)
	}
}

func TestConcurrencyIsBoundedAndFair(t *testing.T) {
	w := newWorld(t)
	var volumes []*metapb.Volume
	for i := range backupsAtOnce + 3 {
		volumes = append(volumes, w.create(fmt.Sprint("v", i), &metapb.Policy{BackupSchedule: "1h"}))
		w.skip(time.Second)
	}
	started := w.blockUntilCancelled()
	term, end := context.WithCancel(t.Context())
	defer w.runner.wait()
	defer end()
	w.skip(time.Hour)
	w.runner.round(term)
	w.runner.round(term)
	for range backupsAtOnce {
		<-started
	}
	for i, vol := range volumes {
		if running := w.runner.jobs[jobKey{backups, vol.GetId()}] != nil; running != (i < backupsAtOnce) {
			t.Errorf("volume %d: running is %t", i, running)
		}
	}

	w.set(volumes[0], &metapb.Policy{BackupSchedule: metapb.NoSchedule})
	w.runner.round(term)
	<-w.runner.jobs[jobKey{backups, volumes[0].GetId()}].done
	w.runner.round(term)
	if next := <-started; next.GetSource().GetVolumeId() != volumes[backupsAtOnce].GetId() {
		t.Errorf("the free turn went to %s", next.GetName())
	}
}

func TestNamesNeverCollide(t *testing.T) {
	w := newWorld(t)
	long := w.create(strings.Repeat("x", 128), &metapb.Policy{SnapshotSchedule: "1h"})
	db := w.create("db", &metapb.Policy{SnapshotSchedule: "1h"})
	w.add(&metapb.CreateVolume{Name: "db-snapshot-" + w.now.UTC().Format("20060102") + "-010000", Source: db.GetId(), Snapshot: true})
	w.pass(time.Hour)
	for _, vol := range []*metapb.Volume{long, db} {
		if state := w.stateOf(vol, snapshots); !strings.HasPrefix(state.GetLast().GetName(), vol.GetId()) {
			t.Errorf("the state is %v", state)
		}
	}
}

func TestRestoresRetryUnlessPermanent(t *testing.T) {
	w := newWorld(t)
	attempts := 0
	w.intercept = func(context.Context, *metapb.Volume) error { attempts++; return block.ErrUnavailable }
	w.add(&metapb.CreateVolume{Name: "of a client", Load: &metapb.Load{Origin: "a file"}})
	vol := w.add(&metapb.CreateVolume{Name: "db", Load: &metapb.Load{Target: "offsite", Backup: "b"}, Policy: &metapb.Policy{SnapshotSchedule: "1s"}})
	w.pass(0)
	if load := jobs.VolumeOf(w.state.View(), vol.GetId()).GetLoad(); !strings.Contains(load.GetFailure(), `no backup target "offsite"`) {
		t.Errorf("the load is %v", load)
	}
	w.targets["offsite"] = w.newTarget()
	_, err := backup.OpenOrCreate(t.Context(), w.targets["offsite"].Target)
	w.check(err)
	for i, step := range []time.Duration{minPause - 1, 1, 2*minPause - 1, 1} {
		if w.pass(step); attempts != (i+1)/2 {
			t.Fatalf("%d attempts after step %d", attempts, i)
		}
	}
	w.check(w.failLoad(vol.GetId(), "corrupt", true))
	if w.pass(time.Hour); attempts != 2 {
		t.Errorf("%d attempts, although the failure is permanent", attempts)
	}
	w.wantSnapshots() // of a partly restored volume
}

func TestRestoreRecordsALongFailureOnce(t *testing.T) {
	w := newWorld(t)
	w.targets["default"] = targets.Target{Target: backup.Target{URL: w.TempDir() + strings.Repeat("/absent", 100)}}
	id := w.add(&metapb.CreateVolume{Name: "db", Load: &metapb.Load{Target: "default", Backup: "b"}}).GetId()
	w.pass(0)
	first := jobs.VolumeOf(w.state.View(), id).GetLoad()
	w.pass(minPause)
	if load := jobs.VolumeOf(w.state.View(), id).GetLoad(); len(load.GetFailure()) != metadata.MaxLoadFailure || load.GetLoader() != first.GetLoader() {
		t.Errorf("the load changed from %v to %v", first, load)
	}
}

func BenchmarkIdleRound(b *testing.B) {
	w := newWorld(b)
	w.unchecked = true
	for i := range 100_000 {
		vol := w.add(&metapb.CreateVolume{Name: fmt.Sprint("v", i), Policy: &metapb.Policy{BackupSchedule: "30 2 * * *"}})
		w.runner.commitAll(b.Context(), []*metapb.ScheduleCommand{plan(vol, backups, vol.GetPolicy().Schedule(backups).Schedule, w.now)})
	}
	w.runner.round(b.Context())
	runtime.GC()
	before := processCPU(b)
	for b.Loop() {
		w.skip(roundEvery)
		w.runner.round(b.Context())
	}
	b.ReportMetric(1000*(processCPU(b)-before).Seconds()/float64(b.N), "cpu-ms/s")
}

func processCPU(b *testing.B) time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		b.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
