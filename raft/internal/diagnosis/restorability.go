package diagnosis

import (
	"cmp"
	"fmt"
	"iter"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// evidenceLasts is how long a backup counts as restorable after the target has shown it. The
	// leader looks every four minutes.
	evidenceLasts = 10 * time.Minute
	// firstSurveyTakes is how long a new leader may look into a target before that is a problem.
	firstSurveyTakes = 2 * time.Minute
)

// Restorability says whether a volume can be restored. Everything that tells users so calls it. It
// returns nil for a volume that neither has nor should have a backup. See "Evidence" in
// server/backup/schedule/SCHEDULES.md.
func (in *Input) Restorability(vol *metapb.Volume) (best *metapb.Restorability) {
	if len(in.Surveys) == 0 || vol.GetSnapshot() || vol.GetDeletion() != nil {
		return nil
	}
	p := in.View.Schedule(vol, metapb.ScheduleKind_SCHEDULE_BACKUP)
	wanted := p.WantsBackups(vol) && (metadata.Schedulable(vol) || vol.GetSchedules().GetBackup().GetLast() != nil)
	var scheduled *metapb.Restorability
	for _, s := range in.Surveys {
		isScheduled := p.Schedule != "" && p.Target == s.GetTarget()
		r := in.inTarget(vol, s, wanted && (isScheduled || p.Schedule == ""), isScheduled)
		if isScheduled {
			scheduled = r
		}
		if r != nil && (best == nil || cmp.Or(cmp.Compare(r.State, best.State), cmp.Compare(best.TakenAt, r.TakenAt)) < 0) {
			best = r
		}
	}
	// A backup in a former target counts if it can be restored, but hides no problem of the present one.
	if best.GetState() != metapb.Restorability_RESTORABLE {
		best = cmp.Or(scheduled, best)
	}
	if best != nil {
		best.Wanted, best.Problem = wanted, cmp.Or(scheduled.GetProblem(), best.Problem)
	}
	return best
}

// inTarget judges a volume's backups in one target. Unless the target is expected to have one, it
// returns nil for a volume without any.
func (in *Input) inTarget(vol *metapb.Volume, s *metapb.TargetSurvey, expected, scheduled bool) *metapb.Restorability {
	e, state := s.GetVolumes()[vol.GetId()], vol.GetSchedules().GetBackup()
	if last := state.GetLast(); state.GetTarget() == s.GetTarget() && last.GetBackupId() != "" && last.GetBackupId() != e.GetLastBackupId() {
		// The job has ended since the survey began, and has listed its objects too.
		e = &metapb.BackupEvidence{BackupId: last.GetBackupId(), TakenAt: last.GetStartedAt(), ScrubBeganAt: e.GetScrubBeganAt(), Verified: e.GetVerified()}
		if !last.GetReplace() {
			e.SeenAt = last.GetFinishedAt()
		}
	}
	if e == nil && !expected {
		return nil
	}
	r := &metapb.Restorability{Target: s.GetTarget(), BackupId: e.GetBackupId(), TakenAt: e.GetTakenAt(), SeenAt: e.GetSeenAt()}
	if e.GetVerified() {
		r.VerifiedAt = e.GetScrubBeganAt()
	}
	failure, age := e.GetError(), func(at int64) time.Duration { return in.Now.Sub(time.Unix(0, at)).Abs() }
	if s.GetSurveyedAt() > r.SeenAt {
		failure = cmp.Or(s.GetError(), failure)
	}
	switch {
	case failure != "":
		r.State, r.Problem = metapb.Restorability_UNKNOWN, "Its backups cannot be checked: "+in.quote(failure)+"."
	case r.BackupId != "" && age(r.SeenAt) < evidenceLasts:
		if r.State = metapb.Restorability_RESTORABLE; e.GetLostBackupId() != "" {
			r.Problem = fmt.Sprintf("Its backup %s in target %q is missing or damaged. The newest good one is %s, of %s.",
				e.GetLostBackupId(), r.Target, r.BackupId, time.Unix(0, r.TakenAt).UTC().Format(time.RFC3339))
		}
	case e == nil && scheduled:
		r.State = metapb.Restorability_AWAITS_FIRST
	case s.GetSurveyedAt() == 0 && age(s.GetWatchedSince()) < firstSurveyTakes:
		r.State = metapb.Restorability_CHECKING
	case s.GetSurveyedAt() == 0 || r.BackupId != "":
		r.State, r.Problem = metapb.Restorability_UNKNOWN, fmt.Sprintf("The check of its backups in target %q is overdue: the target answers too slowly.", r.Target)
	case e != nil:
		r.State, r.Problem = metapb.Restorability_LOST, fmt.Sprintf("Its backup %s in target %q is missing or damaged, and it has no good one.", e.GetLostBackupId(), r.Target)
	default:
		r.State, r.Target, r.Problem = metapb.Restorability_NO_BACKUP, "", "It has no backup schedule, and the servers find no backup of it in their targets."
	}
	return r
}

// wantedBackups yields the volumes that should have backups.
func (in *Input) wantedBackups() iter.Seq2[*metapb.Volume, *metapb.Restorability] {
	return func(yield func(*metapb.Volume, *metapb.Restorability) bool) {
		if len(in.Surveys) == 0 {
			return
		}
		for _, vol := range in.View.Volumes(metadata.Position{}, 0) {
			if r := in.Restorability(vol); r.GetWanted() && !yield(vol, r) {
				return
			}
		}
	}
}

// backupSummary returns nil if no volume should have backups.
func (in *Input) backupSummary() (sum *metapb.BackupSummary) {
	for _, r := range in.wantedBackups() {
		sum = cmp.Or(sum, &metapb.BackupSummary{})
		switch sum.Volumes++; r.GetState() {
		case metapb.Restorability_RESTORABLE:
			sum.Restorable++
			sum.OldestTakenAt = min(cmp.Or(sum.OldestTakenAt, r.GetTakenAt()), r.GetTakenAt())
		case metapb.Restorability_CHECKING:
			sum.Checking++
		case metapb.Restorability_AWAITS_FIRST:
			sum.AwaitingFirst++
		}
	}
	return sum
}
