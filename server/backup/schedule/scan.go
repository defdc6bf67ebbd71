package schedule

import (
	"cmp"
	"context"
	"errors"
	"math"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// maxLateness is how long after its time a job counts as missed, unless the next is due earlier.
	maxLateness = 24 * time.Hour
	// The pause after a failed attempt doubles each time.
	minPause, maxPause = 5 * time.Second, 15 * time.Minute
	// maxClockLead is how far a date may be ahead of this server's clock before it proves a wrong one.
	maxClockLead = 5 * time.Minute
)

func inFuture(date, now time.Time) bool { return date.Sub(now) > maxClockLead }

// quiet says for how long a scan would find nothing, as the last one did. The zero value has ended.
type quiet struct {
	index       uint64 // of the state
	from, until int64  // in Unix nanoseconds
	// The targets of first backups. Their file may change at any time.
	targets map[string]bool
}

func (q quiet) lasts(v *metadata.View, now time.Time, defined func(target string) bool) bool {
	if v.Index() != q.index || now.UnixNano() < q.from || now.UnixNano() >= q.until {
		return false
	}
	for target := range q.targets {
		if !defined(target) {
			return false
		}
	}
	return true
}

// failure identifies a failed attempt at a backup.
type failure struct {
	volume string
	number uint64
}

// scan adopts changed schedules, reports missed jobs, and returns the due ones by kind. For a
// volume that needs none of this, it only compares a few fields.
func (r *runner) scan(ctx context.Context, v *metadata.View, now time.Time) map[metapb.ScheduleKind][]dueJob {
	due, defined := map[metapb.ScheduleKind][]dueJob{}, r.definedTargets()
	if r.quiet.lasts(v, now, defined) {
		return nil
	}
	r.quiet = quiet{index: v.Index(), from: now.UnixNano(), until: math.MaxInt64, targets: map[string]bool{}}
	var steps []*metapb.ScheduleCommand
	horizon, failedIn := horizon{now, map[string]int64{}}, map[failure]string{}
	for vol := range v.Scheduled() {
		if !metadata.Schedulable(vol) {
			continue
		}
		for _, kind := range metapb.ScheduleKinds() {
			p, state := v.Schedule(vol, kind), vol.GetSchedules().Of(kind)
			switch {
			case p.Schedule == "" && state == nil:
				continue
			case !p.Planned(state):
				if len(steps) < stepsPerRound {
					steps, r.sweepAt = append(steps, plan(vol, kind, p.Schedule, now)), time.Time{}
				}
				continue
			case horizon.exceededBy(state):
				if len(steps) < stepsPerRound {
					steps = append(steps, planAgain(vol, kind, now))
				}
				continue
			case state.Overdue(now) && !state.GetMissed() && len(steps) < stepsPerRound:
				steps = append(steps, &metapb.ScheduleCommand{VolumeId: vol.GetId(), Kind: kind, Step: &metapb.ScheduleCommand_Miss_{Miss: &metapb.ScheduleCommand_Miss{}}})
			}
			since := dueSince(state, now)
			if f := (failure{vol.GetId(), state.GetFailures()}); kind == backups && state.GetFailure() != nil {
				known := "id " + v.Repository(p.Target)
				if failedIn[f] = cmp.Or(r.failedIn[f], known); failedIn[f] != known { // `backup init` ends the pause
					since = 0
				}
			}
			if kind == backups && state.GetLast() == nil && state.GetFailure() == nil {
				if r.quiet.targets[p.Target] = true; !defined(p.Target) {
					since = 0 // the attempt fails, which reports a mistyped name long before the first backup
				}
			}
			if r.quiet.until = min(r.quiet.until, since); !state.GetMissed() {
				r.quiet.until = min(r.quiet.until, state.GetTiming().GetDeadlineAt())
			}
			if since <= now.UnixNano() && r.jobs[jobKey{kind, vol.GetId()}] == nil {
				due[kind] = append(due[kind], dueJob{vol, since})
			}
		}
	}
	if r.failedIn = failedIn; len(steps) > 0 {
		r.quiet = quiet{}
	}
	r.commitAll(ctx, steps)
	return due
}

// definedTargets returns a test for target names, which reads the file at most once.
func (r *runner) definedTargets() func(name string) bool {
	read := sync.OnceValues(r.Targets)
	return func(name string) bool {
		set, _ := read() // a job reports the error
		_, ok := set[name]
		return ok
	}
}

// dueSince returns the time of the next attempt. Retries queue behind the jobs that were due before
// their pause ended, so failing volumes cannot take every turn.
func dueSince(state *metapb.ScheduleState, now time.Time) int64 {
	past := func(date int64) int64 { // a date in the future is from before the clock went back
		if inFuture(time.Unix(0, date), now) {
			return 0
		}
		return date
	}
	if f := state.GetFailure(); past(f.GetAt()) != 0 && f.GetAt() >= past(state.GetRunning().GetStartedAt()) { // its group may have begun a job since
		period := state.GetTiming().GetDeadlineAt() - state.GetTiming().GetDueAt()
		return f.GetAt() + min(int64(pause(f.GetAttempts())), max(period, int64(minPause)))
	}
	if running := state.GetRunning(); running != nil {
		return min(running.GetStartedAt(), state.GetTiming().GetDueAt())
	}
	if state.GetLostBackupId() != "" {
		return 0
	}
	return state.GetTiming().GetDueAt()
}

// pause returns the time to wait after some failed attempts, at least one.
func pause(attempts uint32) time.Duration { return min(minPause<<min(attempts-1, 16), maxPause) }

func plan(vol *metapb.Volume, kind metapb.ScheduleKind, schedule string, now time.Time) *metapb.ScheduleCommand {
	step := &metapb.ScheduleCommand_Plan{Timing: timingAfter(schedule, now, now)}
	return &metapb.ScheduleCommand{VolumeId: vol.GetId(), Kind: kind, Step: &metapb.ScheduleCommand_Plan_{Plan: step}}
}

// horizon finds the timings that a clock which was ahead has left behind.
type horizon struct {
	now    time.Time
	latest map[string]int64 // by schedule: the latest time at which its next job can be due
}

func (h horizon) exceededBy(state *metapb.ScheduleState) bool {
	text, due := state.GetTiming().GetSchedule(), state.GetTiming().GetDueAt()
	if _, known := h.latest[text]; !known {
		lead := h.now.Add(maxClockLead)
		h.latest[text] = timingAfter(text, lead, lead).GetDueAt()
	}
	return due > h.latest[text] || due > h.now.UnixNano() && misdated(state, h.now)
}

// misdated reports whether a schedule's last or running job began in the future.
func misdated(state *metapb.ScheduleState, now time.Time) bool {
	return inFuture(time.Unix(0, max(state.GetLast().GetStartedAt(), state.GetRunning().GetStartedAt())), now)
}

// planAgain replaces a timing beyond the horizon. After a misdated job, the next is due at once: the
// age of the last one is unknown, and would pass for none.
func planAgain(vol *metapb.Volume, kind metapb.ScheduleKind, now time.Time) *metapb.ScheduleCommand {
	state := vol.GetSchedules().Of(kind)
	c := plan(vol, kind, state.GetTiming().GetSchedule(), now)
	if t := c.GetPlan().GetTiming(); misdated(state, now) {
		t.DueAt, t.DeadlineAt = now.UnixNano(), now.UnixNano()+t.GetDeadlineAt()-t.GetDueAt()
	}
	return c
}

// timingAfter returns the timing of a schedule's first job after a moment, or nil for no schedule.
func timingAfter(text string, anchor, after time.Time) *metapb.ScheduleTiming {
	s, err := metapb.ParseSchedule(text)
	if err != nil { // the text is empty: the state machine stores no other invalid one
		return nil
	}
	due := s.Next(anchor, after)
	lateness := maxLateness
	if following := s.Next(due, due); following.After(due) {
		lateness = min(lateness, following.Sub(due))
	}
	return &metapb.ScheduleTiming{Schedule: text, DueAt: due.UnixNano(), DeadlineAt: due.Add(lateness).UnixNano()}
}

// nextTiming returns the timing that follows a successful job. The job stands for all that were due
// when it began, so there is one catch-up job after downtime.
func nextTiming(t *metapb.ScheduleTiming, job *metapb.ScheduledJob) *metapb.ScheduleTiming {
	if job.GetStartedAt() < t.GetDueAt() { // it ran early
		return t
	}
	return timingAfter(t.GetSchedule(), time.Unix(0, t.GetDueAt()), time.Unix(0, job.GetStartedAt()))
}

// commitAll commits steps that a later round repeats if they fail.
func (r *runner) commitAll(ctx context.Context, steps []*metapb.ScheduleCommand) {
	for _, step := range steps {
		_, err := r.Metadata.CommitSchedule(ctx, step)
		switch {
		case err == nil, errors.Is(err, block.ErrNotFound), errors.Is(err, block.ErrPrecondition), errors.Is(err, block.ErrInUse): // the volume changed, or is busy
		case ctx.Err() != nil:
			return
		default:
			r.Log.Warn("cannot commit a step of a schedule; will retry", "volume_id", step.GetVolumeId(), "err", err)
			return
		}
	}
}
