package diagnosis

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// backupCase is a volume whose schedule has just made backup b2 in target a, which has shown it.
type backupCase struct {
	*Input
	vol      *metapb.Volume
	state    *metapb.ScheduleState
	a, other *metapb.TargetSurvey
	evidence *metapb.BackupEvidence
}

func newBackupCase(t *testing.T) *backupCase {
	c := &backupCase{Input: inputOf(t)}
	c.state = &metapb.ScheduleState{Target: "a", Last: &metapb.ScheduledJob{BackupId: "b2", StartedAt: c.ago(time.Hour), FinishedAt: c.ago(time.Hour)}}
	c.vol = &metapb.Volume{Id: "v", Name: "db", Policy: &metapb.Policy{BackupSchedule: "1d", BackupTarget: "a"}, Schedules: &metapb.Schedules{Backup: c.state}}
	c.evidence = &metapb.BackupEvidence{BackupId: "b2", LastBackupId: "b2", TakenAt: c.ago(time.Hour), SeenAt: c.ago(time.Minute)}
	survey := func(target string) *metapb.TargetSurvey {
		return &metapb.TargetSurvey{Target: target, WatchedSince: c.ago(time.Hour), SurveyedAt: c.ago(time.Minute), Volumes: map[string]*metapb.BackupEvidence{}}
	}
	c.a, c.other = survey("a"), survey("other")
	c.a.Volumes["v"], c.Surveys = c.evidence, []*metapb.TargetSurvey{c.a, c.other}
	return c
}

func (c *backupCase) ago(d time.Duration) int64 { return c.Now.Add(-d).UnixNano() }

func TestRestorability(t *testing.T) {
	type change = func(*backupCase)
	var (
		lost        = func(c *backupCase) { c.evidence.BackupId, c.evidence.LostBackupId = "", "b2" }
		older       = func(c *backupCase) { c.evidence.BackupId, c.evidence.LostBackupId = "b1", "b2" }
		broken      = func(c *backupCase) { c.a.Error = "no route" }
		failing     = func(c *backupCase) { c.state.Failure = &metapb.ScheduleFailure{} }
		none        = func(c *backupCase) { c.state.Last, c.a.Volumes = nil, nil }
		unscheduled = func(c *backupCase) { c.vol.Policy.BackupSchedule, c.vol.Schedules = "", nil }
		optedOut    = func(c *backupCase) { c.vol.Policy.BackupPolicy = metapb.Policy_NO_BACKUP_POLICY }
		loading     = func(c *backupCase) { c.vol.Load = &metapb.Load{} }
		replaced    = func(c *backupCase) { c.state.LostBackupId = c.state.Last.BackupId }
		unwatched   = func(c *backupCase) { c.Surveys = nil }
		newJob      = func(c *backupCase) { c.state.Last.BackupId, c.state.Last.FinishedAt = "b3", c.ago(time.Second) }
		newLeader   = func(c *backupCase) {
			for _, s := range c.Surveys {
				s.WatchedSince, s.SurveyedAt, s.Volumes = c.ago(3*time.Minute), 0, nil
			}
		}
		elsewhere = func(c *backupCase) {
			c.other.Volumes["v"] = &metapb.BackupEvidence{BackupId: "o1", TakenAt: c.ago(time.Minute), SeenAt: c.ago(time.Minute)}
		}
		lostElsewhere = func(c *backupCase) { c.other.Volumes["v"] = &metapb.BackupEvidence{LostBackupId: "o1"} }
	)
	after := func(d time.Duration) change { return func(c *backupCase) { c.Now = c.Now.Add(d) } }
	const automatic, manual, unchecked = "missing or damaged.*The cluster backs", "missing or damaged.*`gabion backup create v --target a`", "cannot be checked: no route.*Remove the cause"
	for name, row := range map[string]struct {
		changes          []change
		verdict, warning string
	}{
		"a good backup":                        {nil, "RESTORABLE a b2", ""},
		"old evidence":                         {[]change{after(9 * time.Minute)}, "UNKNOWN a b2", "overdue"},
		"the clock went back":                  {[]change{after(-time.Hour)}, "UNKNOWN a b2", "overdue"},
		"all are lost":                         {[]change{lost}, "LOST a", automatic},
		"the last is lost":                     {[]change{older}, "RESTORABLE a b1", "newest good one is b1.*The cluster backs"},
		"a lost backup has returned":           {[]change{replaced}, "RESTORABLE a b2", ""},
		"the survey failed":                    {[]change{broken}, "UNKNOWN a b2", unchecked},
		"its own check failed":                 {[]change{func(c *backupCase) { c.evidence.Error = "no route" }}, "UNKNOWN a b2", unchecked},
		"a failed job reports the target":      {[]change{broken, failing}, "UNKNOWN a b2", ""},
		"a failed job hides no loss":           {[]change{lost, failing}, "LOST a", automatic},
		"a job after the survey":               {[]change{lost, newJob}, "RESTORABLE a b3", ""},
		"a job hides no failed survey":         {[]change{broken, newJob}, "UNKNOWN a b3", unchecked},
		"damage before the job's commit":       {[]change{newJob, func(c *backupCase) { c.evidence.LostBackupId = "b3" }}, "RESTORABLE a b2", automatic},
		"a new leader":                         {[]change{newLeader}, "CHECKING a b2", ""},
		"a new leader without watches":         {[]change{unwatched}, "CHECKING a b2", ""},
		"a new leader after a job":             {[]change{newLeader, newJob}, "RESTORABLE a b3", ""},
		"a new leader after a loss":            {[]change{newLeader, newJob, replaced}, "CHECKING a", automatic},
		"a new leader without an answer":       {[]change{newLeader, after(2 * time.Minute)}, "UNKNOWN a b2", "overdue"},
		"a new leader, and no schedule":        {[]change{unscheduled, newLeader}, "CHECKING a", ""},
		"a new volume":                         {[]change{none}, "AWAITS_FIRST a", ""},
		"no schedule":                          {[]change{none, unscheduled}, "NO_BACKUP", ""},
		"no schedule and no target":            {[]change{unscheduled, unwatched}, "", ""},
		"a manual backup":                      {[]change{unscheduled}, "RESTORABLE a b2", ""},
		"a lost manual backup":                 {[]change{unscheduled, lost}, "LOST a", manual},
		"the same, before the first job":       {[]change{lost, func(c *backupCase) { c.state.Last = nil }}, "LOST a", automatic},
		"opted out":                            {[]change{none, unscheduled, optedOut}, "", ""},
		"opted out, with a lost backup":        {[]change{unscheduled, optedOut, lost}, "LOST a unwanted", ""},
		"a standby":                            {[]change{none, loading}, "", ""},
		"a restore in place":                   {[]change{loading, lost}, "LOST a", automatic},
		"a snapshot":                           {[]change{func(c *backupCase) { c.vol.Snapshot = true }}, "", ""},
		"a deleted volume":                     {[]change{lost, func(c *backupCase) { c.vol.Deletion = &metapb.Deletion{} }}, "", ""},
		"another target is broken":             {[]change{lostElsewhere, func(c *backupCase) { c.other.Error = "no route" }}, "RESTORABLE a b2", ""},
		"another target has a newer backup":    {[]change{elsewhere}, "RESTORABLE a b2", ""},
		"the same, without a schedule":         {[]change{elsewhere, unscheduled}, "RESTORABLE other o1", ""},
		"another target hides no loss":         {[]change{elsewhere, lost}, "RESTORABLE other o1", automatic},
		"another target hides no outage":       {[]change{elsewhere, broken}, "UNKNOWN a b2", unchecked},
		"the schedule has moved":               {[]change{elsewhere, none}, "RESTORABLE other o1", ""},
		"the former target has been given up":  {[]change{lostElsewhere, none}, "AWAITS_FIRST a", ""},
		"no schedule, and one target is empty": {[]change{lostElsewhere, none, unscheduled}, "LOST other", "missing or damaged"},
	} {
		c := newBackupCase(t)
		for _, apply := range row.changes {
			apply(c)
		}
		r, verdict := c.Restorability(c.vol), ""
		if r != nil {
			verdict = strings.Join(strings.Fields(fmt.Sprintln(r.State, r.Target, r.BackupId, map[bool]string{false: "unwanted"}[r.Wanted])), " ")
		}
		warning := restoreCondition(c.vol, r)
		if text := warning.GetProblem() + " " + warning.GetRemedy(); verdict != row.verdict || (warning == nil) != (row.warning == "") || !regexp.MustCompile(row.warning).MatchString(text) {
			t.Errorf("%s: got %q with %q, want %q with %q", name, verdict, text, row.verdict, row.warning)
		}
	}
}

func TestLostVolumeIsReferredToItsBackup(t *testing.T) {
	for _, row := range []struct {
		kind       causeKind
		lost, want bool
	}{{nodeDown, false, true}, {nodeDown, true, false}, {diskFull, false, false}} {
		c := newBackupCase(t)
		if row.lost {
			c.evidence.BackupId, c.evidence.LostBackupId = "", "b2"
		}
		if got := newDiagnoser(c.Input).backupAdvice(&cause{kind: row.kind, volumes: map[*metapb.Volume]bool{c.vol: true}}); (got != "") != row.want {
			t.Errorf("%+v: got %q", row, got)
		}
	}
}
