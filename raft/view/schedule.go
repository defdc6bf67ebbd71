package view

import (
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type (
	Schedules struct {
		Snapshot  *Schedule `json:"snapshot,omitempty"`
		Backup    *Schedule `json:"backup,omitempty"`
		MadeBy    string    `json:"made_by,omitempty"`   // of a snapshot: the kind of schedule that took it
		ExpiresAt time.Time `json:"expires_at,omitzero"` // of a scheduled snapshot whose volume was deleted
	}
	Schedule struct {
		Schedule           string    `json:"schedule,omitempty"`
		Target             string    `json:"target,omitempty"`
		Origin             string    `json:"origin"` // own, or the backup policy that it comes from: namespace or cluster
		DueAt              time.Time `json:"due_at,omitzero"`
		DeadlineAt         time.Time `json:"deadline_at,omitzero"`
		Running            *Job      `json:"running,omitempty"`
		Last               *Job      `json:"last,omitempty"`  // the last job that succeeded
		Error              string    `json:"error,omitempty"` // of the last attempt
		RetentionError     string    `json:"retention_error,omitempty"`
		RetentionSuspended bool      `json:"retention_suspended,omitempty"`
	}
	Job struct {
		Name       string    `json:"name"` // of its snapshot
		BackupID   string    `json:"backup_id,omitempty"`
		StartedAt  time.Time `json:"started_at"`
		FinishedAt time.Time `json:"finished_at,omitzero"`
	}
)

func schedulesOf(s *metapb.Schedules) *Schedules {
	if s == nil {
		return nil
	}
	view := &Schedules{Snapshot: scheduleOf(s.GetSnapshot()), Backup: scheduleOf(s.GetBackup())}
	if s.GetMadeBy() != metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED {
		view.MadeBy = s.GetMadeBy().Text()
	}
	if s.GetOrphanedAt() != 0 {
		view.ExpiresAt = Time(s.GetOrphanedAt()).Add(metadata.OrphansKept)
	}
	return view
}

func scheduleOf(s *metapb.ScheduleState) *Schedule {
	if s == nil {
		return nil
	}
	return &Schedule{
		Schedule: s.GetTiming().GetSchedule(), Target: s.GetTarget(), Origin: strings.ToLower(s.GetOrigin().String()),
		DueAt: Time(s.GetTiming().GetDueAt()), DeadlineAt: Time(s.GetTiming().GetDeadlineAt()),
		Running: jobOf(s.GetRunning()), Last: jobOf(s.GetLast()), Error: s.GetFailure().GetMessage(),
		RetentionError: s.GetRetentionProblem(), RetentionSuspended: s.GetRetentionSuspended(),
	}
}

// Describe returns the times and the target of a backup schedule, and where they come from.
func (s *Schedule) Describe() string {
	origin := "the " + s.Origin + "'s backup policy"
	if s.Origin == "own" {
		origin = "the volume's own policy"
	}
	return fmt.Sprintf("%s to target %s, from %s", s.Schedule, s.Target, origin)
}

func jobOf(j *metapb.ScheduledJob) *Job {
	if j == nil {
		return nil
	}
	return &Job{j.GetName(), j.GetBackupId(), Time(j.GetStartedAt()), Time(j.GetFinishedAt())}
}

// Restorability says whether a volume can be restored, and from which backup.
type Restorability struct {
	State      string    `json:"state"` // restorable, checking, unknown, lost, awaits_first or no_backup
	Target     string    `json:"target,omitempty"`
	BackupID   string    `json:"backup_id,omitempty"` // the newest good one
	TakenAt    time.Time `json:"taken_at,omitzero"`
	SeenAt     time.Time `json:"seen_at,omitzero"`     // when the target last showed it
	VerifiedAt time.Time `json:"verified_at,omitzero"` // when a scrub last finished
	Problem    string    `json:"problem,omitempty"`
}

// The states of a Restorability.
const (
	Restorable  = "restorable"
	AwaitsFirst = "awaits_first"
	NoBackup    = "no_backup"
)

// RestorabilityOf returns nil for nil.
func RestorabilityOf(r *metapb.Restorability) *Restorability {
	if r == nil {
		return nil
	}
	return &Restorability{
		strings.ToLower(r.GetState().String()), r.GetTarget(), r.GetBackupId(), Time(r.GetTakenAt()), Time(r.GetSeenAt()), Time(r.GetVerifiedAt()), r.GetProblem(),
	}
}

// BackupSummary counts the volumes that should have backups.
type BackupSummary struct {
	Volumes       int64     `json:"volumes"`
	Restorable    int64     `json:"restorable"`
	Checking      int64     `json:"checking"`
	AwaitingFirst int64     `json:"awaiting_first"`
	OldestTakenAt time.Time `json:"oldest_taken_at,omitzero"` // among the newest backups of the restorable volumes
}

// BackupSummaryOf returns the zero value for nil.
func BackupSummaryOf(s *metapb.BackupSummary) BackupSummary {
	return BackupSummary{s.GetVolumes(), s.GetRestorable(), s.GetChecking(), s.GetAwaitingFirst(), Time(s.GetOldestTakenAt())}
}
