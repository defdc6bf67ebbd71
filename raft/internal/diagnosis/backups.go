package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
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

const similarBackupProblems = "Resolve the listed ones first: the others usually have the same cause."

// restoreConditions reports the volumes that lack a current, verified backup. It also counts those
// that should have one.
func (d *diagnoser) restoreConditions() []*metapb.Condition {
	var list namedList
	for _, vol := range d.View.Volumes(metadata.Position{}, 0) {
		r := d.Restorability(vol)
		if !r.GetWanted() {
			continue
		}
		add := func(kind causeKind, group string, c *metapb.Condition) {
			list.addVolume(d.ofVolumes(kind, group), vol, false, func() *metapb.Condition { return c })
		}
		sum := cmp.Or(d.backups, &metapb.BackupSummary{})
		switch d.backups, sum.Volumes = sum, sum.Volumes+1; r.GetState() {
		case metapb.Restorability_RESTORABLE:
			sum.Restorable, sum.OldestTakenAt = sum.Restorable+1, min(cmp.Or(sum.OldestTakenAt, r.GetTakenAt()), r.GetTakenAt())
		case metapb.Restorability_CHECKING:
			sum.Checking++
		case metapb.Restorability_AWAITS_FIRST:
			sum.AwaitingFirst++
		case metapb.Restorability_NO_BACKUP:
			add(notBackedUp, "", volumeCondition(metapb.Condition_WARNING, vol, r.GetProblem(), scheduleAdvice(vol)))
		}
		s := d.surveyOf(r.GetTarget())
		if c, began := restoreCondition(vol, r), s.GetVolumes()[vol.GetId()].GetScrubBeganAt(); c != nil {
			add(backupLost, r.GetState().String()+r.GetTarget(), c)
		} else if s.GetScrubInterval() > 0 && began != 0 && (d.Now.UnixNano()-began)/2 > s.GetScrubInterval() {
			add(backupUnverified, "", volumeCondition(metapb.Condition_WARNING, vol,
				fmt.Sprintf("Its backups in target %q have not been read back for twice the target's scrub-interval.", r.GetTarget()),
				fmt.Sprintf("The servers read one such backup at a time. To see what keeps them from it, run `gabion backup verify %s --target %s`.", r.GetBackupId(), r.GetTarget())))
		}
	}
	return list.conditions("problem with backups", similarBackupProblems)
}

// restoreCondition returns nil unless a volume's backup is lost or cannot be checked. A failed job
// already reports a target that cannot be used.
func restoreCondition(vol *metapb.Volume, r *metapb.Restorability) *metapb.Condition {
	remedy := "The cluster backs the volume up again as soon as it can use the target. Find out what removes or changes the target's objects."
	switch state, unknown := vol.GetSchedules().GetBackup(), r.GetState() == metapb.Restorability_UNKNOWN; {
	case !r.GetWanted() || r.GetProblem() == "" || r.GetState() == metapb.Restorability_NO_BACKUP || unknown && state.GetFailure() != nil:
		return nil
	case unknown:
		remedy = "Remove the cause. The servers check the target again within a minute."
	case state == nil:
		remedy = fmt.Sprintf("Back it up again: `gabion backup create %s --target %s`.", vol.GetId(), r.GetTarget())
	}
	return volumeCondition(metapb.Condition_WARNING, vol, r.GetProblem(), remedy)
}

// repositoryConditions names the servers that cannot open a repository which others can.
func (d *diagnoser) repositoryConditions() (list []*metapb.Condition) {
	for _, s := range d.Surveys {
		opens := slices.Contains(slices.Collect(maps.Values(s.GetServers())), "")
		for _, node := range slices.Sorted(maps.Keys(s.GetServers())) {
			// The advice in the error is for a repository that no server has.
			if problem, _, _ := strings.Cut(s.GetServers()[node], "; "); opens && problem != "" && d.up[node] {
				list = append(list, condition(metapb.Condition_WARNING, "node "+node, "It cannot use a backup target, so other servers run its jobs: "+d.quote(problem)+".",
					"Give it the same mounts, targets file and credentials as the other servers."))
			}
		}
	}
	return d.each(repositoryAbsent, list...)
}

// findingConditions reports what would hinder a restore by name or time.
func (d *diagnoser) findingConditions() []*metapb.Condition {
	var list namedList
	for _, s := range d.Surveys {
		for _, f := range s.GetFindings() {
			vol := d.View.Volume(query.ID(f.GetVolumeId()))
			if kind, problem, remedy := d.describeFinding(vol, f); problem != "" {
				list.addVolume(d.ofVolumes(kind, f.GetKind().String()), vol, false, func() *metapb.Condition { return volumeCondition(metapb.Condition_WARNING, vol, problem, remedy) })
			}
		}
	}
	return list.conditions("problem with backups", similarBackupProblems)
}

func scheduleAdvice(vol *metapb.Volume) string {
	return fmt.Sprintf("Back up all volumes with `gabion backup policy set --schedule @daily`, or opt this one out with `gabion volume set %s --backup-policy none`.", vol.GetId())
}

// describeFinding returns no problem if the metadata has resolved it, since a finding may be minutes old.
func (d *diagnoser) describeFinding(vol *metapb.Volume, f *metapb.BackupFinding) (_ causeKind, problem, remedy string) {
	date, p := time.Unix(0, f.GetTakenAt()).UTC().Format(time.RFC3339), d.View.Schedule(vol, metapb.ScheduleKind_SCHEDULE_BACKUP)
	switch kind := f.GetKind(); {
	case vol == nil || vol.GetDeletion() != nil:
	case kind == metapb.BackupFinding_DROPPED_OUT && p.Schedule == "" && p.WantsBackups(vol):
		problem = fmt.Sprintf("It no longer has a backup schedule: its last backup in target %q is of %s.", f.GetTarget(), date)
		if d.View.Epoch() > 0 {
			problem += " The quorum recovery may have lost its backup policy."
		}
		return notBackedUp, problem, scheduleAdvice(vol)
	case kind == metapb.BackupFinding_MISDATED:
		return backupMisdated, fmt.Sprintf("Its backup %s in target %q is dated %s, in the future.", f.GetBackupId(), f.GetTarget(), date),
			"Synchronise the clocks of all servers with NTP. Once the volume has a later backup, delete that one, because it hinders a restore by time."
	case kind == metapb.BackupFinding_OTHER_VOLUME && vol.GetClaim() != nil:
		return notRestorable, fmt.Sprintf("A restore of its claim by name would give backup %s of %s, which is of another volume.", f.GetBackupId(), date),
			fmt.Sprintf("If this volume has the right data, back it up: `gabion backup create %s --target %s`.", vol.GetId(), f.GetTarget())
	case kind == metapb.BackupFinding_REFUSED && vol.GetClaim() != nil:
		return notRestorable, fmt.Sprintf("A restore by name from target %q would be refused: %s.", f.GetTarget(), d.quote(f.GetRefusal())),
			"If the volume is new to its claim, back it up. Otherwise delete the backups that are wrong or no longer needed, " +
				"or plan to restore with those parameters. A backup policy with --expire-purged deletes its backups of purged volumes."
	}
	return 0, "", ""
}
