package cli

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type (
	schedulesView struct {
		Snapshot  *scheduleView `json:"snapshot,omitempty"`
		Backup    *scheduleView `json:"backup,omitempty"`
		MadeBy    string        `json:"made_by,omitempty"`   // of a snapshot: the kind of schedule that took it
		ExpiresAt time.Time     `json:"expires_at,omitzero"` // of a scheduled snapshot whose volume was deleted
	}
	scheduleView struct {
		DueAt              time.Time `json:"due_at,omitzero"`
		DeadlineAt         time.Time `json:"deadline_at,omitzero"`
		Running            *jobView  `json:"running,omitempty"`
		Last               *jobView  `json:"last,omitempty"`  // the last job that succeeded
		Error              string    `json:"error,omitempty"` // of the last attempt
		RetentionError     string    `json:"retention_error,omitempty"`
		RetentionSuspended bool      `json:"retention_suspended,omitempty"`
	}
	jobView struct {
		Name       string    `json:"name"` // of its snapshot
		BackupID   string    `json:"backup_id,omitempty"`
		StartedAt  time.Time `json:"started_at"`
		FinishedAt time.Time `json:"finished_at,omitzero"`
	}
)

func viewSchedules(s *metapb.Schedules) *schedulesView {
	if s == nil {
		return nil
	}
	view := &schedulesView{Snapshot: viewSchedule(s.GetSnapshot()), Backup: viewSchedule(s.GetBackup())}
	if s.GetMadeBy() != metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED {
		view.MadeBy = s.GetMadeBy().Text()
	}
	if s.GetOrphanedAt() != 0 {
		view.ExpiresAt = unixTime(s.GetOrphanedAt()).Add(metadata.OrphansKept)
	}
	return view
}

func viewSchedule(s *metapb.ScheduleState) *scheduleView {
	if s == nil {
		return nil
	}
	return &scheduleView{
		DueAt: unixTime(s.GetTiming().GetDueAt()), DeadlineAt: unixTime(s.GetTiming().GetDeadlineAt()),
		Running: viewJob(s.GetRunning()), Last: viewJob(s.GetLast()), Error: s.GetFailure().GetMessage(),
		RetentionError: s.GetRetentionProblem(), RetentionSuspended: s.GetRetentionSuspended(),
	}
}

func viewJob(j *metapb.ScheduledJob) *jobView {
	if j == nil {
		return nil
	}
	return &jobView{j.GetName(), j.GetBackupId(), unixTime(j.GetStartedAt()), unixTime(j.GetFinishedAt())}
}

func (v *schedulesView) show(t *table) {
	if v == nil {
		return
	}
	if v.Snapshot != nil {
		t.row("snapshots", v.Snapshot.describe())
	}
	if v.Backup != nil {
		t.row("backups", v.Backup.describe())
	}
	if v.MadeBy != "" {
		t.row("made by", "the "+v.MadeBy+" schedule of its source, which also deletes it")
	}
	if !v.ExpiresAt.IsZero() {
		t.row("expires", v.ExpiresAt.Local().Format(time.DateTime)+", because its source was deleted")
	}
}

// describe leaves out failures, which the volume's conditions report.
func (v *scheduleView) describe() string {
	parts := []string{"none yet"}
	if v.Last != nil {
		parts[0] = fmt.Sprintf("last %s, as of %s", cmp.Or(v.Last.BackupID, v.Last.Name), v.Last.StartedAt.Local().Format(time.DateTime))
	}
	if v.Running != nil {
		parts = append(parts, v.Running.Name+" is in progress")
	} else if !v.DueAt.IsZero() {
		parts = append(parts, "next due "+v.DueAt.Local().Format(time.DateTime))
	}
	return strings.Join(parts, "; ")
}
