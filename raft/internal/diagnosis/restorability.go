package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// evidenceLasts is how long a backup counts as restorable after the target has shown it. The
	// leader looks every four minutes.
	evidenceLasts = 10 * time.Minute
	// firstSurveyTakes is how long a new leader may look into a target before that is a problem.
	firstSurveyTakes = 5 * time.Minute
)

// Restorability says whether a volume can be restored. Everything that tells users so calls it. It
// returns nil for a volume that neither has nor should have a backup. See "Backups" in DESIGN.md.
func (in *Input) Restorability(vol *metapb.Volume) (best *metapb.Restorability) {
	if vol.GetSnapshot() || vol.GetDeletion() != nil {
		return nil
	}
	p := in.View.Schedule(vol, metapb.ScheduleKind_SCHEDULE_BACKUP)
	wanted := p.WantsBackups(vol) && (metadata.Schedulable(vol) || vol.GetSchedules().GetBackup().GetLast() != nil)
	for _, s := range in.Surveys {
		r := in.inTarget(vol, s, wanted && p.Schedule == "")
		if r != nil && (best == nil || cmp.Or(cmp.Compare(r.State, best.State), cmp.Compare(best.TakenAt, r.TakenAt)) < 0) {
			best = r
		}
	}
	// The schedule's target decides. Another counts only while that one is known to have no good backup.
	if wanted && p.Schedule != "" {
		own := in.inTarget(vol, in.surveyOf(p.Target), true)
		if own.State == metapb.Restorability_NO_BACKUP {
			own.State, own.Target, own.Problem = metapb.Restorability_AWAITS_FIRST, p.Target, ""
		}
		if own.State < metapb.Restorability_LOST || best.GetState() != metapb.Restorability_RESTORABLE {
			best = own
		}
		best.Problem = own.Problem
	}
	if best != nil {
		best.Wanted = wanted
	}
	return best
}

// surveyOf returns an empty survey for a target that the leader has yet to watch.
func (in *Input) surveyOf(target string) *metapb.TargetSurvey {
	if i := slices.IndexFunc(in.Surveys, func(s *metapb.TargetSurvey) bool { return s.GetTarget() == target }); i >= 0 {
		return in.Surveys[i]
	}
	return &metapb.TargetSurvey{Target: target, WatchedSince: in.Now.UnixNano()}
}

// evidenceIn lets a job that the survey has missed stand in for it, because a job lists its objects too.
func evidenceIn(s *metapb.TargetSurvey, vol *metapb.Volume) *metapb.BackupEvidence {
	e, state := s.GetVolumes()[vol.GetId()], vol.GetSchedules().GetBackup()
	last := state.GetLast()
	switch id := last.GetBackupId(); {
	case state.GetTarget() != s.GetTarget() || id == "" || id == e.GetLastBackupId() || id == e.GetBackupId() || id == e.GetLostBackupId():
		return e
	case state.GetLostBackupId() != "": // an earlier leader has found the loss
		return &metapb.BackupEvidence{LostBackupId: state.GetLostBackupId()}
	default:
		return &metapb.BackupEvidence{BackupId: id, TakenAt: last.GetStartedAt(), SeenAt: last.GetFinishedAt(), ScrubBeganAt: e.GetScrubBeganAt(), Verified: e.GetVerified()}
	}
}

// inTarget judges a volume's backups in one target. Unless the target is expected to have one, it
// returns nil for a volume without any.
func (in *Input) inTarget(vol *metapb.Volume, s *metapb.TargetSurvey, expected bool) *metapb.Restorability {
	e := evidenceIn(s, vol)
	if e == nil && !expected {
		return nil
	}
	r := &metapb.Restorability{Target: s.GetTarget(), BackupId: e.GetBackupId(), TakenAt: e.GetTakenAt(), SeenAt: e.GetSeenAt()}
	if e.GetVerified() {
		r.VerifiedAt = e.GetScrubBeganAt()
	}
	if id := e.GetLostBackupId(); id != "" {
		r.Problem = fmt.Sprintf("Its backup %s in target %q is missing or damaged.", id, r.Target)
	}
	age := func(at int64) time.Duration { return in.Now.Sub(time.Unix(0, at)).Abs() }
	switch failure := cmp.Or(s.GetError(), e.GetError()); {
	case failure != "":
		r.State, r.Problem = metapb.Restorability_UNKNOWN, "Its backups cannot be checked: "+in.quote(failure)+"."
	case r.BackupId != "" && age(r.SeenAt) < evidenceLasts:
		if r.State = metapb.Restorability_RESTORABLE; r.Problem != "" {
			r.Problem += fmt.Sprintf(" The newest good one is %s, of %s.", r.BackupId, time.Unix(0, r.TakenAt).UTC().Format(time.RFC3339))
		}
	case s.GetSurveyedAt() == 0 && age(s.GetWatchedSince()) < firstSurveyTakes:
		r.State = metapb.Restorability_CHECKING
	case s.GetSurveyedAt() == 0 || r.BackupId != "":
		r.State, r.Problem = metapb.Restorability_UNKNOWN, fmt.Sprintf("The check of its backups in target %q is overdue: the target answers too slowly.", r.Target)
	case e != nil:
		r.State, r.Problem = metapb.Restorability_LOST, fmt.Sprintf("Its backup %s in target %q is missing or damaged, and it has no good one there.", e.GetLostBackupId(), r.Target)
	default:
		r.State, r.Target, r.Problem = metapb.Restorability_NO_BACKUP, "", "It has no backup schedule, and the servers find no backup of it in their targets."
	}
	return r
}
