package schedule

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func TestBackupOfLostData(t *testing.T) {
	deleted := func(v *metapb.Volume) { v.Deletion = &metapb.Deletion{} }
	restored := func(at int64, discarded bool) func(*metapb.Volume) {
		return func(v *metapb.Volume) {
			v.Overwrite, v.Revert = &metapb.Overwrite{Discarded: discarded}, &metapb.Revert{RequestedAt: at}
		}
	}
	for name, row := range map[string]struct {
		change          func(*metapb.Volume)
		kind            metapb.ScheduleKind
		lost, abandoned bool
	}{
		"deleted":               {deleted, backups, true, true},
		"its disk may return":   {deleted, backups, false, false},
		"another job":           {deleted, restores, true, false},
		"discarded":             {restored(6, true), backups, false, true},
		"reverted since":        {func(v *metapb.Volume) { restored(6, true)(v); v.Revert.SnapshotId = "other" }, backups, false, false},
		"no backup runs":        {func(v *metapb.Volume) { restored(6, true)(v); v.Schedules = nil }, backups, false, false},
		"discarded before":      {restored(5, true), backups, true, false},
		"its content is wanted": {restored(6, false), backups, true, false},
	} {
		w := newWorld(t)
		id, disk := w.addServed(1<<30, &metapb.Policy{}), w.state.View().Disks()[0]
		w.asPrimary(id, &metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Disks: []string{disk.Id}}}}}})
		vol := jobs.VolumeOf(w.state.View(), id) // it stands in for its own snapshot
		vol.Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Running: &metapb.ScheduledJob{SnapshotId: id, StartedAt: 5}}}
		row.change(vol)
		c := &groupCase{world: w, subject: w.runner}
		disk.Lost, w.runner.Metadata, w.runner.jobs[jobKey{row.kind, id}] = row.lost, c, &job{cancel: func() {}}
		if w.runner.abandonStuck(t.Context(), w.state.View(), w.now); len(c.steps) > 0 != row.abandoned {
			t.Errorf("%s: got the steps %v", name, c.steps)
		}
	}
}

// A restore keeps the backup's job from resuming.
func TestPausedBackupOfDiscardedData(t *testing.T) {
	for _, runs := range []bool{false, true} {
		w := newWorld(t)
		snapshot := w.addServed(1<<30, &metapb.Policy{})
		id := w.add(&metapb.CreateVolume{Name: "restored", Size: 1 << 20, Policy: jobs.VolumeOf(w.state.View(), snapshot).Policy, Load: &metapb.Load{Origin: "a backup"}}).Id
		vol := jobs.VolumeOf(w.state.View(), id)
		vol.Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Running: &metapb.ScheduledJob{SnapshotId: snapshot}}}
		vol.Overwrite, vol.Revert = &metapb.Overwrite{Discarded: true}, &metapb.Revert{RequestedAt: 1}
		c := &groupCase{world: w, subject: w.runner}
		if w.runner.Metadata = c; runs {
			w.runner.jobs[jobKey{backups, id}] = &job{cancel: func() {}}
		}
		if w.runner.abandonStuck(t.Context(), w.state.View(), w.now); len(c.steps) != 1 {
			t.Errorf("its job runs: %t; got the steps %v", runs, c.steps)
		}
	}
}

func TestSweepDetachesTheBackupOfADeletedVolume(t *testing.T) {
	for _, c := range []struct{ deleted, running, reclaimable bool }{{true, false, true}, {true, true, false}, {false, false, false}} {
		w := newKeepingWorld(t)
		db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
		w.pass(time.Hour)
		snapshot := w.snapshots()[0]
		testkit.Must(w.attach(snapshot, metadata.BackupConsumer))
		if c.deleted {
			w.must(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: db.Id, PurgeAt: w.now.Add(time.Hour).UnixNano()}}})
		}
		if c.running {
			w.runner.jobs[jobKey{backups, db.Id}] = &job{}
		}
		w.runner.sweep(t.Context(), w.state.View(), w.now)
		if w.state.View().Reclaimable(testkit.Must(metapb.ParseVolumeID("id", snapshot.Id))) != c.reclaimable {
			t.Errorf("want %+v", c)
		}
	}
}
