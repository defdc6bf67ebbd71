package service

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestSchedulesInPolicies(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) { c.Faults = nil })
	w.register("n1", disk(1, 100*gib))
	ctx, frequent := t.Context(), &metapb.Policy{SnapshotSchedule: "59s"}
	testkit.Must(w.CreateVolume(ctx, &metapb.CreateVolumeRequest{Name: "db", Size: gib, Policy: &metapb.Policy{SnapshotSchedule: "1m", BackupSchedule: "@daily", BackupKeep: 3}}))
	set := func(name string, p *metapb.Policy) (*metapb.Volume, error) {
		return w.SetVolumePolicy(ctx, &metapb.SetVolumePolicyRequest{Volume: byName(name), Changes: p})
	}
	wantError(t, second(w.CreateVolume(ctx, &metapb.CreateVolumeRequest{Name: "x", Size: gib, Policy: frequent})), block.ErrInvalid, "shortest interval")
	wantError(t, second(w.CutVolume(ctx, cloneOfDB("x", false, frequent))), block.ErrInvalid, "shortest interval")
	wantError(t, second(set("db", frequent)), block.ErrInvalid, "shortest interval")
	wantError(t, second(set("db", &metapb.Policy{BackupKeep: metapb.MaxKeep + 1})), block.ErrInvalid, "from 1 to 1000")

	snapshot := testkit.Must(w.CutVolume(ctx, &metapb.CutVolumeRequest{Source: byName("db"), Snapshot: true, Volume: &metapb.CreateVolumeRequest{Name: "s"}}))
	clone := testkit.Must(w.CutVolume(ctx, cloneOfDB("clone", false, nil)))
	if snapshot.GetPolicy().SetsSchedules() || clone.GetPolicy().SetsSchedules() {
		t.Errorf("schedules were inherited: %v, %v", snapshot, clone)
	}
	wantError(t, second(set("s", &metapb.Policy{BackupSchedule: "1h"})), block.ErrInvalid, "cannot have a schedule")
	for range 2 {
		if p := testkit.Must(w.CutVolume(ctx, cloneOfDB("claim", true, &metapb.Policy{BackupSchedule: "1h"}))).GetPolicy(); p.GetBackupSchedule() != "1h" || p.GetSnapshotSchedule() != "" {
			t.Errorf("a clone with its own schedule has the policy %v", p)
		}
	}
	if p := testkit.Must(set("db", &metapb.Policy{SnapshotSchedule: metapb.NoSchedule})).GetPolicy(); p.GetSnapshotSchedule() != "" || p.GetBackupSchedule() != "@daily" {
		t.Errorf("after turning one schedule off, the policy is %v", p)
	}
}

// No job reports anything here: a deadline passes even if the leader's runner is stuck.
func TestOverdueBackupsInStatus(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	due := w.clock.Now().Add(time.Hour)
	plan := &metapb.ScheduleCommand_Plan{Timing: &metapb.ScheduleTiming{Schedule: "1h", DueAt: due.UnixNano(), DeadlineAt: due.Add(time.Hour).UnixNano()}}
	for i := range conditionsNamed + 2 {
		vol := testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint("v", i), Size: gib, Policy: &metapb.Policy{BackupSchedule: "1h"}}))
		testkit.Must(w.service.CommitSchedule(t.Context(), &metapb.ScheduleCommand{VolumeId: vol.GetId(), Kind: metapb.ScheduleKind_SCHEDULE_BACKUP, Step: &metapb.ScheduleCommand_Plan_{Plan: plan}}))
	}
	for i, want := range []int{0, conditionsNamed} {
		w.clock.pass([]time.Duration{2 * time.Hour, time.Second}[i])
		status := fmt.Sprint(testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{})).GetConditions())
		if strings.Count(status, "backup is overdue") != want || strings.Contains(status, "omits 2 more") != (want > 0) {
			t.Errorf("want %d overdue backups: %s", want, status)
		}
	}
	if shown := fmt.Sprint(w.volume("v0").GetConditions()); !strings.Contains(shown, "due 1h0m1s ago. None has succeeded yet.") {
		t.Errorf("the volume's conditions are %s", shown)
	}
}
