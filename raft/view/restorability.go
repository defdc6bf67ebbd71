package view

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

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
