package schedule

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func TestHungTargetAffectsNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.targets["hung"] = w.newTarget()
		var stuck []*metapb.Volume
		for i := range backupsAtOnce + 1 {
			stuck = append(stuck, w.create(fmt.Sprint("stuck", i), &metapb.Policy{BackupSchedule: "1h", BackupTarget: "hung"}))
			w.skip(time.Second)
		}
		w.create("db", &metapb.Policy{BackupSchedule: "1h"})
		w.intercept = func(ctx context.Context, s *metapb.Volume) error {
			if strings.HasPrefix(s.GetName(), "stuck") {
				<-ctx.Done()
			}
			return ctx.Err()
		}
		term, end := context.WithCancel(t.Context())
		defer w.runner.wait()
		defer end()
		w.skip(time.Hour)
		w.runner.round(term)
		synctest.Wait()
		w.wantBackups("default", "01:00")
		if w.stateOf(stuck[backupsAtOnce], backups).GetRunning() != nil {
			t.Error("the hung target has more than its turns")
		}

		time.Sleep(jobs.StallTimeout) // in no real time
		synctest.Wait()
		w.wantEvents(metadata.BackupFailed, backupsAtOnce, "no progress", `target "hung"`)
		w.runner.round(term)
		synctest.Wait()
		if w.stateOf(stuck[backupsAtOnce], backups).GetRunning() == nil {
			t.Error("the stalled jobs freed no turn")
		}
	})
}

func TestRestoreOfADeletedVolumeFreesItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.wantBackups("default")
		started := w.blockUntilCancelled()
		vol := w.add(&metapb.CreateVolume{Name: "db", Load: &metapb.Load{Target: "default", Backup: "b"}})
		w.runner.round(t.Context())
		<-started
		w.delete(vol.GetId())
		began := time.Now()
		w.pass(0)
		if waited := time.Since(began); waited > 0 {
			t.Errorf("the restore held its turn for %v", waited)
		}
	})
}

func TestRetentionRelievesAFullTarget(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h", BackupKeep: 3})
	w.passHours(3)
	w.set(db, &metapb.Policy{BackupKeep: 1})
	w.intercept = func(context.Context, *metapb.Volume) error { return block.ErrNoSpace }
	usual, guarded := w.targets["default"], w.targets["default"]
	guarded.MinAge = 7 * 24 * time.Hour
	w.targets["default"] = guarded
	w.passHours(1)
	w.wantBackups("default", "01:00", "02:00", "03:00")

	w.targets["default"] = usual
	w.passHours(2)
	w.wantBackups("default", "03:00") // the last good one
	w.wantEvents(metadata.BackupFailed, 1, "no space")
}

func TestScheduledBackupIsOneEvent(t *testing.T) {
	w := newKeepingWorld(t)
	w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.intercept = func(ctx context.Context, s *metapb.Volume) error {
		a, err := w.attach(s, metadata.BackupConsumer)
		if err != nil {
			return err
		}
		return w.Detach(ctx, a)
	}
	since := w.clock().Add(time.Minute).UnixNano()
	history := func() (types []string) {
		for _, g := range w.state.View().History(&metapb.ListEventsRequest{Since: since}) {
			types = append(types, g.GetFirst().GetType())
		}
		return types
	}
	w.passHours(2)
	w.delete(w.snapshots()[0].GetId()) // by a user
	if got := fmt.Sprint(history()); got != "[BackupFinished BackupFinished VolumeDeleted]" {
		t.Errorf("the history is %s", got)
	}
	w.wantEvents(metadata.VolumeDeleted, 2) // servers act on these
}
